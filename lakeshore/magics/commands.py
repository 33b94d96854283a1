"""Parse the line of a magic into a subcommand and its arguments, and format the help."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from IPython.core.error import UsageError

from lakeshore.base.text import (
    nearest,
    nearest_command,
    parse_duration,
    parse_size,
)
from lakeshore.magics.command_table import COMMANDS, sentence
from lakeshore.notebook.arguments import Parser
from lakeshore.notebook.words import expand_all, split
from lakeshore.operations.usage import extra_argument

CELL_COMMANDS = ("run", "submit")
"""The subcommands that take the cell body."""
_REMOVED = {
    "auto": 'To make all cells durable, choose the kernel "Python (lakeshore)", or add one for another '
    "machine with: lakeshore kernel add HOST. To send one cell to a queue, start it with: "
    "%%lakeshore run QUEUE",
    "local": "Delete this line, since a cell without a magic runs in the kernel.",
}
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?|[+-]?inf|nan", re.IGNORECASE)
_QUANTITIES: Mapping[str, Callable[[str], float]] = {
    **dict.fromkeys(("-w", "--wait", "--timeout", "--delay", "--older-than", "--idle"), parse_duration),
    **dict.fromkeys(("--max-size", "--keep"), parse_size),
}
"""The flags whose value may be two words, such as ``90 min`` and ``10 GB``."""


def parse_line(line: str, cell: str | None, evaluate: Callable[[str], Any]) -> tuple[str, argparse.Namespace]:
    """Parse the line of a magic and return its subcommand and arguments.

    Parameters
    ----------
    line : str
        The text after ``%lakeshore`` or ``%%lakeshore``.
    cell : str or None
        The cell body, or None for a line magic.
    evaluate : callable
        Evaluates source text in the notebook's namespace. Used to expand ``{expr}`` and ``$name``.

    Raises
    ------
    UsageError
        If the line is invalid.
    HelpWanted
        If the line contains ``-h``.
    """
    # A trailing semicolon only stops IPython from displaying the cell's value.
    words = expand_all(split(line.rstrip().removesuffix(";")), evaluate)
    command, rest = (words[0], words[1:]) if words else ("recent" if cell is None else "", [])
    if command in ("-h", "--help"):
        command = "help"
    is_implied = cell is not None and (not words or command.startswith("-"))
    if is_implied:
        command, rest = "run", words
    if command in CELL_COMMANDS and cell is None and ("-h" in rest or "--help" in rest):
        command, rest = "help", [command]
    notebook = None
    if command == "submit" and cell is None and rest and rest[0].endswith(".ipynb"):
        notebook, *rest = rest
    elif command != "submit" or cell is not None or not any(word.startswith("--fn") for word in rest):
        check(command, cell)
    options = parse(command, rest)
    if is_implied and options.queue is not None and not any(word.startswith("--queue") for word in rest):
        # The word may be a misplaced or mistyped command, which must not become the name of a queue.
        raise UsageError(
            f"%%lakeshore: expected a command before {options.queue!r} and the options, as in "
            "%%lakeshore run QUEUE --fresh"
        )
    options.notebook = notebook
    options.words = rest
    return command, options


def check(command: str, cell: str | None = "") -> None:
    """Raise `UsageError` if the subcommand is unknown, lacks a cell body, or has an unexpected one."""
    if command in _REMOVED:
        raise UsageError(f"lakeshore's command {command!r} no longer exists. {_REMOVED[command]}")
    if command not in COMMANDS:
        problem = f"unknown command {command!r}."
        if cell:
            raise UsageError(
                f"%%lakeshore: {problem}{nearest(command, CELL_COMMANDS)} {_how_to_run(command)}"
            )
        meant = {"history": "ls or kernel history", "restore": "kernel restore"}.get(command)
        hint = f" Did you mean {meant}?" if meant else nearest_command(command, COMMANDS)
        raise UsageError(f"%lakeshore: {problem}{hint} Available commands: {', '.join(COMMANDS)}")
    if command == "submit" and cell is None:
        raise UsageError(
            "submit requires a cell or a notebook. To submit a cell, start it with %%lakeshore submit "
            "QUEUE. To submit a notebook, use %lakeshore submit train.ipynb QUEUE (quote a path that "
            "contains spaces). To submit a script or a notebook saved as text, first convert it with: "
            "jupytext --to ipynb FILE"
        )
    if command == "run" and cell is None:
        raise UsageError(
            "run requires a cell: write %%lakeshore run as the first line of the cell. To run a whole "
            "notebook as a job, use: %lakeshore submit train.ipynb QUEUE"
        )
    if command not in (*CELL_COMMANDS, "help") and cell is not None and cell.strip():
        raise UsageError(
            f"{command} does not take a cell body. Use the line magic: %lakeshore {command}. To run the "
            "cell as a job, write: %%lakeshore run"
        )


def _how_to_run(word: str) -> str:
    """Return the advice for a cell magic whose first word is not a command. It may be a queue's name."""
    if nearest(word, CELL_COMMANDS):
        return "To run the cell as a job, write: %%lakeshore run"
    return f"To run the cell as a job on the queue {word!r}, write: %%lakeshore run {shlex.quote(word)}"


def parser(command: str) -> Parser:
    """Return the parser of a subcommand."""
    add_arguments, what = COMMANDS[command]
    program = f"{'%%' if command in CELL_COMMANDS else '%'}lakeshore {command}"
    parser = Parser(prog=program, description=sentence(what), allow_abbrev=False)
    add_arguments(parser)
    return parser


def flags(command: str) -> list[str]:
    """Return the flags of a subcommand, for completion and suggestions."""
    actions = (action for inner in _with_actions(parser(command)) for action in inner._actions)
    offered = (action for action in actions if action.help != argparse.SUPPRESS)
    return sorted({flag for action in offered for flag in action.option_strings})


def first_argument(words: list[str]) -> argparse.Action | None:
    """Return the first positional argument of the subcommand, or of its action, that the words start with."""
    used = _parser_of_action(parser(words[0]), words[1] if len(words) > 1 else "")
    return next((action for action in used._actions if not action.option_strings), None)


def _parser_of_action(parser: argparse.ArgumentParser, action: str | None) -> argparse.ArgumentParser:
    return next((each for each in _with_actions(parser) if each.prog == f"{parser.prog} {action}"), parser)


def _with_actions(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield a parser and its subparsers, such as those of `worker start` and `worker stop`."""
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            yield from action.choices.values()


def parse(command: str, words: list[str]) -> argparse.Namespace:
    """Parse the arguments of a subcommand. For a mistyped flag, the `UsageError` suggests the closest one."""
    command_parser = parser(command)
    namespace, unknown = command_parser.parse_known_args(_bind_values(command, words))
    if unknown:
        word = unknown[0].partition("=")[0]
        hint = nearest(word, flags(command))
        if hasattr(namespace, "no_resume") and word.startswith(("--resume", "--snapshot", "--checkpoint")):
            hint = " Cells resume by default. LAKESHORE_SNAPSHOT_EVERY sets how often they are saved."
        if getattr(namespace, "slurm", None) is not None:
            hint = ' Put all options of sbatch in one pair of quotes: --slurm "--gres=gpu:1 --time=8:00:00"'
        if not hint and not word.startswith("-"):
            used = _parser_of_action(command_parser, getattr(namespace, "action", None))
            names = [str(each.metavar or each.dest) for each in used._actions if not each.option_strings]
            used.error(extra_argument(unknown[0], names))
        command_parser.error(f"unknown argument {unknown[0]!r}.{hint}")
    return namespace


def _fits(parse: Callable[[str], float], text: str) -> bool:
    try:
        return parse(text) >= 0
    except ValueError:
        return False


def _bind_values(command: str, words: list[str]) -> list[str]:
    """Join values that argparse would misread, such as ``90 min``, and accept the CLI's ``--queue``."""
    out: list[str] = []
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if command not in ("cancel", "requeue", "connect", "kernel"):  # these have their own --queue flag
            if out[-1:] == ["--attach"] and word.partition("=")[0] == "--queue":
                rest.append(out.pop())  # it would take the queue for its job
            word = word.removeprefix("--queue=")
            if word == "--queue":
                continue
        while word in _QUANTITIES and len(rest) > 1 and _fits(_QUANTITIES[word], " ".join(rest[:2])):
            if command != "prune" and not re.fullmatch("[A-Za-z]{2,}", rest[1]):
                break  # `h` is a queue in `submit --timeout 5 h`, and a variable in `wait --timeout 5 h`
            rest[:2] = [" ".join(rest[:2])]
        if command == "submit" and word in ("-w", "--wait"):
            seconds = rest.pop(0) if rest and _fits(parse_duration, rest[0]) else "inf"
            out.append(f"--wait={seconds}")
        elif command in ("connect", "kernel") and word == "--slurm" and rest:  # its value looks like a flag
            out.append(f"--slurm={rest.pop(0)}")
        elif word.startswith("-") and _NUMBER.fullmatch(word) and out and out[-1].startswith("-"):
            out[-1] += ("=" if out[-1].startswith("--") else "") + word
        else:
            out.append(word)
    return out


def help_of(command: str, action: str | None = None) -> str:
    """Return the help of a subcommand or of one of its actions. Raise `UsageError` if there is none."""
    check(command)
    outer = parser(command)
    actions = {inner.prog.split()[-1]: inner for inner in _with_actions(outer) if inner is not outer}
    if action is None:
        more = f"\nFor the options of an action, run %lakeshore help {command} ACTION.\n" if actions else ""
        return outer.format_help() + more
    if action not in actions:
        hint = nearest(action, actions)
        raise UsageError(f"{outer.prog} has no action {action!r}.{hint} See %lakeshore help {command}")
    return actions[action].format_help()
