"""Run a command, and turn its error into a message and an exit code."""

from __future__ import annotations

import functools
import io
import re
import sys
from typing import Any

import typer

from lakeshore.base.text import nearest_command, visible
from lakeshore.cli.output import FAILED, INTERRUPTED, UNREACHABLE, USAGE, explain, has_unicode, to_json
from lakeshore.errors import (
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    UnknownInvocation,
    WaitTimeout,
    WireError,
)
from lakeshore.operations.usage import extra_argument, missing_arguments


class MoveInterrupted(LakeshoreError):
    """Ctrl-C interrupted a move. The message describes the state of both stores."""

    code = "interrupted"


_ClickError: Any = typer.BadParameter.__mro__[2]  # depending on its version, typer vendors or imports click
_EXIT_CODES: tuple[tuple[type[Exception] | tuple[type[Exception], ...], int], ...] = (
    (MoveInterrupted, INTERRUPTED),
    ((InvocationFailed, InvocationCancelled, WaitTimeout, WireError), FAILED),
    ((UnknownInvocation, NotSupported, ValueError), USAGE),
    (DispatchError, UNREACHABLE),
    (LakeshoreError, FAILED),
)

_command_of = functools.lru_cache(maxsize=1)(typer.main.get_command)  # it inspects all commands


def invoke(app: typer.Typer, name: str, argv: list[str]) -> int:
    """Run the command `name` with its arguments, and return the exit code."""
    json = "--json" in argv
    if isinstance(sys.stdout, io.TextIOWrapper) and not has_unicode():
        sys.stdout.reconfigure(errors="backslashreplace")  # as Python does for stderr
    try:
        code = _command_of(app).main(argv, prog_name=name, standalone_mode=False)
    except _ClickError as exc:
        if type(exc).__name__ == "NoArgsIsHelpError":  # its message is the help
            typer.echo(exc.format_message())
            return 0
        message = (
            _bad_number(exc) or _bad_arguments(exc) or exc.format_message().removeprefix("Invalid value: ")
        )
        if unknown := re.match("No such command '(.*?)'", message):
            message = f"{unknown[0]}.{nearest_command(unknown[1], exc.ctx.command.commands)}"
        if type(exc).__name__ == "NoSuchOption" and (place := _place_of(exc.option_name, exc.ctx)):
            message = f"No such option: {exc.option_name}. {place}"
        return _report(message, USAGE, "usage", json=json)
    except typer.Exit as exc:
        return exc.exit_code
    except (typer.Abort, KeyboardInterrupt):
        code = INTERRUPTED
    except BrokenPipeError:
        return 0
    except (LakeshoreError, ValueError) as exc:
        code = next(code for kind, code in _EXIT_CODES if isinstance(exc, kind))
        return _report(explain(exc), code, getattr(exc, "code", "usage"), json=json)
    if code == INTERRUPTED:  # depending on its version, typer returns this code for Ctrl-C or raises
        return _report("interrupted; submitted jobs are not cancelled", code, "interrupted", json=json)
    return code if isinstance(code, int) else 0


def _bad_number(error: Any) -> str:
    """Return the message for an invalid number, or an empty string for any other error.

    Versions of typer that validate with pydantic omit the value. Older ones include it themselves.
    """
    details = getattr(error.__cause__, "errors", None)
    if not callable(details) or getattr(error, "param", None) is None:
        return ""
    detail, option = details()[0], error.param
    if not detail["type"].startswith(("int_", "float_", "greater_than", "less_than")):
        return ""
    expected = "a number" if detail["type"].startswith("float_") else "an integer"
    if option.min is not None:
        expected += f" >= {option.min}" if option.max is None else f" from {option.min} to {option.max}"
    return (
        f"{max(option.opts, key=len)}: expected {expected}, got {str(detail['input'])!r}. "
        f"See: {error.ctx.command_path} --help"
    )


def _bad_arguments(error: Any) -> str:
    """Return the message for a missing or an extra argument, or an empty string for any other error."""
    extra = re.fullmatch(r"Got unexpected extra argument\S* \((.*)\)", error.format_message())
    is_missing = type(error).__name__ == "MissingParameter" and error.param.param_type_name == "argument"
    if not (extra or is_missing):
        return ""
    arguments = [each for each in error.ctx.command.params if each.param_type_name == "argument"]
    names = {each: each.metavar or each.name.upper() for each in arguments}
    problem = (
        extra_argument(extra[1], list(names.values()))
        if extra
        else missing_arguments([names[error.param]], "lakeshore")
    )
    usage = [name if each.required else f"[{name}]" for each, name in names.items()]
    return f"{problem} Usage: {' '.join([error.ctx.command_path, *usage])} [options] (-h for details)"


def _place_of(option: str, context: Any) -> str:
    """Return a hint for a misplaced option, or an empty string if no command has that option."""
    name = option.removeprefix("--")
    if any(each.param_type_name == "argument" and each.name == name for each in context.command.params):
        return f"{name.upper()} is a positional argument: pass it without {option}."
    commands = getattr(context.command, "commands", {})
    if any(option in each.opts for command in commands.values() for each in command.params):
        return f"Put it after the command: {context.command_path} COMMAND {option}"
    return ""


def _report(message: str, exit_code: int, error_code: str, *, json: bool) -> int:
    """Print an error as one line on stderr, and return the exit code."""
    error = {"error": {"code": error_code, "message": message}}
    if message:
        text = to_json(error) if json else f"lakeshore: {visible(message)}"
        print(text, file=sys.stderr)  # noqa: T201 - what a command line is for
    return exit_code
