"""Parse the line of a magic into a subcommand and its arguments, and format the help."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from IPython.core.error import UsageError

from lakeshore.notebook.arguments import (
    Parser,
    add_ref,
    duration,
    finite_number,
    parsed_by,
    positive_integer,
)
from lakeshore.notebook.run.flags import add_auto, add_load, add_run
from lakeshore.notebook.submit.flags import add_submit
from lakeshore.notebook.words import expand_all, split
from lakeshore.operations.connect import HELP
from lakeshore.operations.usage import extra_argument
from lakeshore.states import TERMINAL, State, parse_states
from lakeshore.text import (
    nearest,
    nearest_command,
    parse_age,
    parse_duration,
    parse_filter,
    parse_moment,
    parse_size,
)

CELL_COMMANDS = ("run", "submit", "local")
"""The subcommands that take the cell body."""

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
    if command not in COMMANDS:
        problem = f"unknown command {command!r}."
        if cell:
            raise UsageError(
                f"%%lakeshore: {problem}{nearest(command, CELL_COMMANDS)} {_how_to_run(command)}"
            )
        hint = nearest_command(command, COMMANDS)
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
    if command == "local" and cell is None:
        raise UsageError(
            "local requires a cell: write %%lakeshore local as the first line of the cell. To run all "
            "following cells in the kernel, use: %lakeshore auto off"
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


def _release(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="only the workers of this queue (default: all)")


def _fetch(p: Parser) -> None:
    add_ref(p)
    p.add_argument("files", nargs="*", metavar="FILE", help="fetch only these files, directories or patterns")
    p.add_argument("--force", action="store_true", help="replace local files that have changed")


def _state(p: Parser, allowed: Collection[State]) -> None:
    p.add_argument(
        "--state",
        type=parsed_by(lambda text: parse_states(text, allowed)),
        action="extend",
        metavar="STATE",
        help=f"filter by state: {', '.join(sorted(allowed))}. For several states, repeat this option or "
        "separate them with commas.",
    )


def _ls(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="filter by queue")
    _state(p, tuple(State))
    add = p.add_argument
    add(
        "--tag",
        metavar="TAG",
        action="append",
        dest="tags",
        help="filter by tag. This option can be repeated.",
    )
    add("--name", metavar="NAME", help="filter by job name or function name")
    what = "filter by argument value. This option can be repeated."
    add(
        "-a",
        "--arg",
        metavar="NAME=EXPR",
        type=parsed_by(parse_filter),
        action="append",
        default=[],
        help=what,
    )
    what = "show only jobs submitted since this time, given as an age (2d, 3h) or a date (2026-05-04)"
    add("--since", metavar="AGE", type=parsed_by(parse_moment), help=what)
    add(
        "--until",
        metavar="AGE",
        type=parsed_by(parse_moment),
        help="show only jobs submitted before this time, given as an age (2d) or a date",
    )
    add(
        "-n",
        "--limit",
        type=positive_integer,
        default=20,
        metavar="N",
        help="maximum number of jobs (default: 20)",
    )
    add(
        "--before",
        metavar="ID",
        help="show the next page of jobs; ID is the id of the last job on the current page",
    )


def _stream(p: Parser) -> None:
    add_ref(p)
    p.add_argument(
        "--since",
        type=int,
        default=-1,
        metavar="N",
        help="show the job's stream starting after entry number N (default: show all entries)",
    )
    p.add_argument("--wait", action="store_true", help="block until the job finishes")
    p.add_argument("--text", action="store_true", help="display plain text instead of a widget")


def _rank(p: Parser, what: str) -> None:
    what = f"put the best job first, by the last or by the best value of its curve{what}"
    p.add_argument("--rank", choices=("last", "best"), help=what)


def _table(p: Parser) -> None:
    add_ref(p)
    _rank(p, ". 'best' also adds columns with the best values.")
    p.add_argument("--metric", metavar="NAME", help="metric to rank by (default: the main one)")


def _compare(p: Parser) -> None:
    p.add_argument(
        "refs",
        nargs="*",
        metavar="REF",
        help="the jobs to compare. A single job stands for the recent runs of its cell. By default, the cell "
        "that was repeated last is compared.",
    )
    p.add_argument(
        "-n",
        "--limit",
        type=positive_integer,
        default=10,
        metavar="N",
        help="maximum number of runs of a cell; a sweep counts as one (default: 10)",
    )
    _rank(p, "")
    p.add_argument("--text", action="store_true", help="display plain text instead of a widget")


def _rename(p: Parser) -> None:
    add_ref(p)
    p.add_argument("name", metavar="NAME", help="the new name")


def _logs(p: Parser) -> None:
    add_ref(p)
    p.add_argument("-n", "--tail", type=positive_integer, metavar="N", help="show only the last N lines")


def _wait(p: Parser) -> None:
    p.add_argument(
        "refs",
        nargs="+",
        metavar="REF",
        help="job ids, unique id prefixes, idempotency keys, or variables that hold job ids",
    )
    p.add_argument(
        "--timeout", type=duration, metavar="SECONDS", help="maximum time to wait (the jobs keep running)"
    )


def _result(p: Parser) -> None:
    add_ref(p)
    p.add_argument(
        "--timeout", type=duration, default=30.0, metavar="SECONDS", help="maximum time to wait (default: 30)"
    )


def _notebook(p: Parser) -> None:
    add_ref(p)
    p.add_argument("file", metavar="FILE", help="path of the file to write")
    p.add_argument("--html", action="store_true", help="also write an HTML version next to FILE")


def _jobs_or_queue(p: Parser, verb: str, states: str) -> None:
    p.add_argument(
        "refs",
        nargs="*",
        metavar="REF",
        help="job ids, unique id prefixes, idempotency keys, or variables that hold job ids",
    )
    p.add_argument("--queue", metavar="Q", help=f"queue in which to {verb} all jobs (requires --all)")
    p.add_argument(
        "--all", action="store_true", help=f"{verb} all {states} jobs in the queue given by --queue"
    )


def _cancel(p: Parser) -> None:
    _jobs_or_queue(p, "cancel", "queued and running")


def _requeue(p: Parser) -> None:
    _jobs_or_queue(p, "requeue", "failed and cancelled")
    p.add_argument(
        "--resume", action="store_true", help="resume from the job's checkpoint instead of starting over"
    )


def _tag(p: Parser) -> None:
    add_ref(p)
    p.add_argument("tags", nargs="*", metavar="TAG", help="tags to add")
    p.add_argument(
        "--remove", metavar="TAG", action="append", help="remove this tag. This option can be repeated."
    )


def _queue(p: Parser) -> None:
    p.add_argument("queue", metavar="QUEUE")


def _limit(p: Parser) -> None:
    _queue(p)
    p.add_argument(
        "--running", type=positive_integer, metavar="N", help="maximum number of jobs that run at once"
    )
    p.add_argument(
        "--per-minute",
        type=finite_number,
        metavar="N",
        help="maximum number of jobs to start per minute, at even intervals",
    )
    p.add_argument("--name", metavar="NAME", help="apply the limits only to jobs with this name")
    p.add_argument(
        "--none",
        action="store_true",
        help="remove the queue's limits. With --name, remove only the limits on jobs with that name.",
    )


def _schedules(p: Parser) -> None:
    actions = p.add_subparsers(dest="action", metavar="remove|run|pause|resume", parser_class=Parser)
    for name, what in SCHEDULE_ACTIONS.items():
        actions.add_parser(name, help=what).add_argument("name", metavar="NAME")


def _worker(p: Parser) -> None:
    actions = p.add_subparsers(dest="action", required=True, metavar="start|stop|status", parser_class=Parser)
    start = actions.add_parser("start", help="start a worker for a queue")
    start.add_argument("queue", metavar="QUEUE")
    how = start.add_mutually_exclusive_group()
    how.add_argument(
        "--threads", type=positive_integer, default=1, metavar="N", help="number of threads (default: 1)"
    )
    how.add_argument(
        "--process", action="store_true", help="use a separate process, for jobs that hold the GIL"
    )
    how.add_argument(
        "--detach", action="store_true", help="use a process that keeps running after the kernel exits"
    )
    start.add_argument("--root", metavar="P", help="directory for job files (default: current directory)")
    start.add_argument("--plane", metavar="PATH|URL", help="store or control plane to take jobs from")
    start.add_argument(
        "--allow-pickled",
        action="store_true",
        help="run cells and pickled functions even if other users can write to the store or control plane. "
        "Those users could then run their own code in this worker.",
    )
    for name, what in (
        ("stop", "stop after the running jobs finish"),
        ("status", "show this kernel's workers"),
    ):
        actions.add_parser(name, help=what).add_argument("queue", nargs="?", metavar="QUEUE")


def _workers(p: Parser) -> None:
    p.add_argument("queue", nargs="?", metavar="QUEUE", help="filter by queue")


def _plane(p: Parser) -> None:
    p.add_argument(
        "where",
        nargs="?",
        metavar="PATH|URL",
        help="store or control plane to switch to; pass 'default' to switch back to the default one",
    )


def _connect(p: Parser) -> None:
    add = p.add_argument
    add("host", nargs="?", metavar="HOST", help=HELP["host"])
    add("--queue", metavar="NAME", default="gpu", help=f"{HELP['queue']} (default: gpu)")
    add("--python", metavar="PATH", help=HELP["python"])
    add("--cd", metavar="DIR", help=HELP["cd"])
    add("--gpus", metavar="N,…", help=HELP["gpus"])
    add("--workers", type=positive_integer, default=1, metavar="N", help=f"{HELP['workers']} (default: 1)")
    add(
        "--gpus-per-worker",
        type=positive_integer,
        default=1,
        metavar="N",
        help=f"{HELP['gpus_per_worker']} (default: 1)",
    )
    add("--slurm", metavar="OPTIONS", help=HELP["slurm"])
    add("--allocations", type=positive_integer, metavar="N", help=HELP["allocations"])
    add("--idle", type=duration, metavar="DURATION", help=HELP["idle"])
    add("--setup", metavar="COMMANDS", help=HELP["setup"])
    add("--take-over", action="store_true", help=HELP["take_over"])


def _disconnect(p: Parser) -> None:
    p.add_argument(
        "host", nargs="?", metavar="HOST", help="host to disconnect from (default: the connected host)"
    )
    p.add_argument("--stop", action="store_true", help=HELP["stop"])
    p.add_argument("--remove", action="store_true", help=HELP["remove"])


def _prune(p: Parser) -> None:
    p.add_argument(
        "--older-than",
        type=parsed_by(parse_age),
        metavar="AGE",
        help="minimum age of the jobs to delete, such as 12h (default: 30d)",
    )
    _state(p, TERMINAL)
    p.add_argument(
        "--superseded",
        action="store_true",
        help="delete no jobs, but the large variables of cells that have run again since",
    )
    p.add_argument("--plane", metavar="PATH|URL", help="store or control plane to prune")
    _deleting(p)


def _delete(p: Parser) -> None:
    p.add_argument(
        "refs",
        nargs="+",
        metavar="REF",
        help="job ids, unique id prefixes, keys, names of sweeps, or variables that hold job ids",
    )
    _deleting(p)


def _deleting(p: Parser) -> None:
    p.add_argument("--dry-run", action="store_true", help="report the jobs and the bytes, but delete nothing")
    p.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def _help(p: Parser) -> None:
    p.add_argument("command", nargs="?", metavar="COMMAND")


def _no_arguments(p: Parser) -> None:
    pass


SCHEDULE_ACTIONS: Mapping[str, str] = {
    "remove": "remove a schedule and keep its jobs",
    "run": "trigger the schedule now",
    "pause": "stop submitting jobs until the schedule is resumed",
    "resume": "resume a paused schedule at its next scheduled time",
}
"""Maps each action of `schedules` to its help."""

COMMANDS: Mapping[str, tuple[Callable[[Parser], None], str]] = {
    "run": (add_run, "run the cell as a job, wait for it, and load its variables"),
    "auto": (add_auto, "run every following cell as if it started with %%lakeshore run"),
    "local": (_no_arguments, "run the cell in the kernel, even if auto is on"),
    "submit": (add_submit, "submit the cell to a queue"),
    "recent": (
        _no_arguments,
        "show this notebook's recent jobs, with buttons such as Compare and Load",
    ),
    "status": (_no_arguments, "show queues, workers, the size of the store and suggested next steps"),
    "ls": (_ls, "list jobs, newest first"),
    "stream": (_stream, "show a job's live panel"),
    "logs": (_logs, "show a job's printed output"),
    "wait": (_wait, "wait for jobs to finish"),
    "result": (_result, "return a job's result"),
    "load": (add_load, "load the variables that a submitted cell assigned or changed"),
    "release": (_release, "free the memory that this notebook's variables use on workers"),
    "fetch": (_fetch, "download the files that a job wrote on a connected machine"),
    "compare": (_compare, "compare the recent runs of a cell: their curves, parameters and code"),
    "table": (_table, "return the arguments and latest metrics of jobs as a pandas DataFrame"),
    "curves": (add_ref, "return the whole curves of jobs as a pandas DataFrame"),
    "notebook": (_notebook, "save a job's executed notebook, including partial output"),
    "show": (add_ref, "show a job's details"),
    "cancel": (_cancel, "cancel jobs"),
    "requeue": (_requeue, "run failed or cancelled jobs again"),
    "why": (add_ref, "explain why a job is not running, and suggest a fix"),
    "tag": (_tag, "add or remove a job's tags"),
    "rename": (_rename, "give a job another name"),
    "delete": (_delete, "delete finished jobs, with their variables and logs"),
    "pause": (_queue, "pause a queue; running jobs continue"),
    "resume": (_queue, "resume a paused queue"),
    "limit": (_limit, "show or set a queue's concurrency and rate limits"),
    "schedules": (_schedules, "list and manage recurring jobs"),
    "connect": (_connect, "run jobs on another machine or a SLURM cluster, using ssh"),
    "disconnect": (_disconnect, "use this machine again; jobs on the other machine keep running"),
    "worker": (_worker, "start, stop or show this kernel's workers"),
    "workers": (_workers, "list the active workers on all machines"),
    "open": (_no_arguments, "open the web page that shows queues, jobs and workers"),
    "plane": (_plane, "show or change where jobs are kept (a store or a control plane)"),
    "queues": (_no_arguments, "list queues with their job counts by state"),
    "prune": (_prune, "delete old finished jobs, or the variables of cells that have run again"),
    "doctor": (_no_arguments, "check the setup and suggest fixes"),
    "help": (_help, "list the commands, or show the help for one command"),
}
"""Maps each subcommand to the function that adds its arguments, and to its summary."""


def parser(command: str) -> Parser:
    """Return the parser of a subcommand."""
    add_arguments, what = COMMANDS[command]
    program = f"{'%%' if command in CELL_COMMANDS else '%'}lakeshore {command}"
    parser = Parser(prog=program, description=f"{what[0].upper()}{what[1:]}.", allow_abbrev=False)
    add_arguments(parser)
    return parser


def flags(command: str) -> list[str]:
    """Return the flags of a subcommand, for completion and suggestions."""
    actions = (action for inner in _with_actions(parser(command)) for action in inner._actions)
    offered = (action for action in actions if action.help != argparse.SUPPRESS)
    return sorted({flag for action in offered for flag in action.option_strings})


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
            program = f"{command_parser.prog} {getattr(namespace, 'action', '')}"
            used = next((p for p in _with_actions(command_parser) if p.prog == program), command_parser)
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
        if command not in ("cancel", "requeue", "connect"):  # these have their own --queue flag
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
        elif command == "connect" and word == "--slurm" and rest:  # its value looks like a flag
            out.append(f"--slurm={rest.pop(0)}")
        elif word.startswith("-") and _NUMBER.fullmatch(word) and out and out[-1].startswith("-"):
            out[-1] += ("=" if out[-1].startswith("--") else "") + word
        else:
            out.append(word)
    return out


def summary() -> str:
    """Return the short help, with one line for each command."""
    lines = [
        "Run cells as durable jobs, and manage jobs, queues and workers.",
        "",
        "    %%lakeshore run [QUEUE] [flags]              run the cell as a job and wait for it",
        "    %%lakeshore [flags]                          the same, on the default queue",
        "    %lakeshore auto QUEUE [flags]                run every following cell as a job",
        "    %%lakeshore submit [QUEUE] [flags]           submit the cell or its calls without waiting",
        "    %lakeshore submit FILE.ipynb QUEUE [flags]   submit a whole notebook",
        "    %lakeshore COMMAND [arguments]               run a command (default: recent)",
        "",
        *(f"    {name:<10} {what}" for name, (_, what) in COMMANDS.items()),
        "",
        "REF is a job id, a unique id prefix, a key, or a variable that holds one or more ids.",
        "Every command accepts -h. %lakeshore? lists all flags.",
        "",
    ]
    return "\n".join(lines)


def overview() -> str:
    """Return the full help, which `%lakeshore?` and `%%lakeshore?` display."""
    parsers = (inner for name in COMMANDS for inner in _with_actions(parser(name)))
    return "\n".join([summary(), *(inner.format_help() for inner in parsers)])
