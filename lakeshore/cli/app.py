"""The command line: all of its commands."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer
from typer import Option
from typer.core import TyperGroup

from lakeshore.cli import connect, jobs, notebook, queues, space, store, submit
from lakeshore.cli.demo import demo
from lakeshore.cli.invoking import invoke
from lakeshore.cli.kernel import kernel_app
from lakeshore.cli.open import open_page
from lakeshore.cli.server import serve, token_app
from lakeshore.cli.worker import worker_app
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
        "stack": jobs.stack,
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
        "interrupt": jobs.interrupt,
        "requeue": jobs.requeue,
        "rerun": submit.rerun,
        "tag": jobs.tag,
        "rename": jobs.rename,
        "share": jobs.share,
        "unshare": jobs.unshare,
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


def run(argv: list[str]) -> int:
    """Run one command line and return the exit code."""
    return invoke(app, "lakeshore", argv)


@app.callback(invoke_without_command=True)
def _root(version: Annotated[bool, Option("--version", help="Print the version.")] = False) -> None:
    if version:
        typer.echo(f"lakeshore {__version__}")
        raise typer.Exit
