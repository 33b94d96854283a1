"""The command line: its commands, and the mapping from errors to exit codes."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer
from typer import Option
from typer.core import TyperGroup

from lakeshore.base.text import nearest_command, visible
from lakeshore.cli import connect, jobs, notebook, queues, space, store, submit
from lakeshore.cli.demo import demo
from lakeshore.cli.kernel import kernel_app
from lakeshore.cli.open import open_page
from lakeshore.cli.output import FAILED, INTERRUPTED, UNREACHABLE, USAGE, explain, has_unicode, to_json
from lakeshore.cli.server import serve, token_app
from lakeshore.cli.worker import worker_app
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
from lakeshore.version import __version__

_SECTIONS: Final[dict[str, dict[str, Callable[..., object]]]] = {
    "Run jobs": {
        "submit": submit.submit,
        "run": notebook.run,
        "kernel": kernel_app,
        "put": submit.put,
        "demo": demo,
    },
    "Inspect jobs": {
        "ls": jobs.list_jobs,
        "status": space.status,
        "show": jobs.show,
        "why": jobs.why,
        "result": jobs.result,
        "stream": jobs.stream,
        "logs": jobs.logs,
        "fetch": submit.fetch,
        "notebook": notebook.notebook,
        "open": open_page,
    },
    "Manage jobs and queues": {
        "cancel": jobs.cancel,
        "requeue": jobs.requeue,
        "tag": jobs.tag,
        "rename": jobs.rename,
        "delete": space.delete,
        "queues": queues.list_queues,
        "pause": queues.pause,
        "resume": queues.resume,
        "limit": queues.limit,
        "schedules": queues.schedules,
    },
    "Workers and servers": {
        "worker": worker_app,
        "workers": jobs.list_workers,
        "serve": serve,
        "token": token_app,
        "connect": connect.connect,
        "disconnect": connect.disconnect,
    },
    "Maintain the store": {
        "doctor": store.doctor,
        "prune": space.prune,
        "backup": store.backup,
        "migrate": store.migrate,
        "db": store.db_app,
        "conformance": store.check_rules,
    },
}
"""Every command by name, under its heading in ``lakeshore --help``."""


class _SectionedGroup(TyperGroup):
    """Lists the commands by section, as plain text. Typer's own help panels would import rich."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for heading, names in _SECTIONS.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(sys.maxsize)) for name in names
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)


app = typer.Typer(
    name="lakeshore",
    cls=_SectionedGroup,
    help="Submit durable jobs, inspect them, and run workers for them.",
    epilog="Run 'lakeshore COMMAND --help' for the options of a command.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
for _section in _SECTIONS.values():
    for _name, _command in _section.items():
        if isinstance(_command, typer.Typer):
            app.add_typer(_command, name=_name)
        else:
            app.command(_name)(_command)

_ClickError: Any = typer.BadParameter.__mro__[2]  # depending on its version, typer vendors or imports click
_EXIT_CODES: tuple[tuple[type[Exception] | tuple[type[Exception], ...], int], ...] = (
    (store.MoveInterrupted, INTERRUPTED),
    ((InvocationFailed, InvocationCancelled, WaitTimeout, WireError), FAILED),
    ((UnknownInvocation, NotSupported, ValueError), USAGE),
    (DispatchError, UNREACHABLE),
    (LakeshoreError, FAILED),
)


def run(argv: list[str]) -> int:
    """Run one command line and return the exit code."""
    json = "--json" in argv
    if isinstance(sys.stdout, io.TextIOWrapper) and not has_unicode():
        sys.stdout.reconfigure(errors="backslashreplace")  # as Python does for stderr
    try:
        code = typer.main.get_command(app).main(argv, prog_name="lakeshore", standalone_mode=False)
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


@app.callback(invoke_without_command=True)
def _root(version: Annotated[bool, Option("--version", help="Print the version.")] = False) -> None:
    if version:
        typer.echo(f"lakeshore {__version__}")
        raise typer.Exit
