"""``lakeshore kernel``: add, list, stop and remove durable kernels, run code in them, and read their output.

The commands import their implementation when they are called, because it loads ZeroMQ.
"""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Annotated, Any

import typer
from typer import Argument, Option
from typer.core import TyperGroup

from lakeshore.base import posix
from lakeshore.base.text import parse_duration
from lakeshore.cli import connect, kernel_run, output
from lakeshore.cli.options import Json, read_value
from lakeshore.operations.kernel_help import ACTIONS, OPTIONS

_HELP = {name: f"{text[0].upper()}{text[1:]}." for name, text in (OPTIONS | ACTIONS).items()}
Kernel = Annotated[str, Argument(metavar="KERNEL", help=_HELP["kernel"])]


class _KernelGroup(TyperGroup):
    """Points to the magic for the commands that need an open notebook, and to WSL on Windows."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] in ACTIONS and args[0] not in self.commands:
            raise typer.BadParameter(
                f"{args[0]} needs an open notebook. Run it there: %lakeshore kernel {args[0]}"
            )
        if not set(args) & set(ctx.help_option_names):
            posix.require("the lakeshore kernel")  # Windows cannot import the commands
        return super().resolve_command(ctx, args)


kernel_app = typer.Typer(
    cls=_KernelGroup,
    help="Run whole notebooks in kernels that survive crashes and a closed laptop.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@kernel_app.command("add", help=_HELP["add"])
def _add(
    host: Annotated[str | None, Argument(metavar="HOST", help=_HELP["host"])] = None,
    name: Annotated[str | None, Option("--name", metavar="NAME", help=_HELP["name"])] = None,
    queue: connect.Queue = "gpu",
    python: Annotated[str | None, Option(metavar="PATH", help=_HELP["python"])] = None,
    cd: connect.Cd = None,
    gpus: connect.Gpus = None,
    workers: connect.Workers = 1,
    gpus_per_worker: connect.GpusPerWorker = 1,
    slurm: connect.Slurm = None,
    allocations: connect.Allocations = None,
    idle: Annotated[str | None, Option(metavar="DURATION", help=_HELP["idle"])] = None,
    setup: connect.Setup = None,
    env: Annotated[list[str] | None, Option(metavar="NAME", help=_HELP["env"])] = None,
    saves: Annotated[str | None, Option(metavar="DIR", help=_HELP["saves"])] = None,
    take_over: connect.TakeOver = False,
    json: Json = False,
) -> None:
    from lakeshore.kernel.client import commands

    spec = commands.add(
        host,
        name=name,
        queue=queue,
        python=python,
        cd=cd,
        gpus=gpus,
        workers=workers,
        gpus_per_worker=gpus_per_worker,
        slurm=slurm,
        allocations=allocations,
        idle=None if idle is None else read_value(parse_duration, idle, "--idle"),
        setup=setup,
        env=env,
        saves=saves,
        take_over=take_over,
    )
    output.answer(
        {"name": spec.name, "display_name": spec.display_name}, commands.added_text(spec), json=json
    )


@kernel_app.command("list", help=_HELP["list"])
def _list(json: Json = False) -> None:
    from lakeshore.kernel.client import commands

    rows = commands.summaries()

    def show(_: object) -> None:
        output.print_table([row.cells() for row in rows], if_empty=commands.NO_KERNELS)
        typer.echo(commands.footer(rows))

    output.answer([asdict(row) for row in rows], show, json=json)


kernel_app.command("run")(kernel_run.run)


@kernel_app.command("interrupt")
def _interrupt(kernel: Kernel, json: Json = False) -> None:
    """Interrupt the cell that a kernel is running. The kernel keeps its variables."""
    from lakeshore.kernel.shell.choosing import kernel_of
    from lakeshore.kernel.shell.interrupt import interrupt

    outcome = interrupt(kernel_of(kernel))
    output.answer({"interrupted": outcome.code, "has_ended": outcome.has_ended}, outcome.text(), json=json)


@kernel_app.command("stop", help=_HELP["stop"])
def _stop(kernel: Kernel, json: Json = False) -> None:
    from lakeshore.kernel.client import commands

    record = commands.find(kernel)
    output.answer({"stopped": record.id}, commands.stop(record), json=json)


@kernel_app.command("keep", help=_HELP["keep"])
def _keep(
    kernel: Annotated[str | None, Argument(metavar="KERNEL", help=_HELP["kernel"])] = None,
    all: Annotated[bool, Option("--all", help=_HELP["all"])] = False,
    undo: Annotated[bool, Option("--undo", help=_HELP["undo"])] = False,
    json: Json = False,
) -> None:
    from lakeshore.kernel.client import commands

    output.answer({"kept": True}, commands.ALWAYS_KEPT, json=json)


@kernel_app.command("remove", help=_HELP["remove"])
def _remove(
    target: Annotated[str, Argument(metavar="KERNEL|HOST", help=_HELP["target"])],
    force: Annotated[bool, Option("--force", help=_HELP["force"])] = False,
    json: Json = False,
) -> None:
    from lakeshore.kernel.client import commands

    output.answer({"removed": target}, commands.remove(target, force=force), json=json)


@kernel_app.command("output", help=_HELP["output"])
def _output(
    kernel: Kernel,
    last: Annotated[int | None, Option(min=1, metavar="N", help=_HELP["last"])] = None,
    json: Json = False,
) -> None:
    from lakeshore.kernel.client import commands, transcript

    runs = commands.runs_of(commands.find(kernel), last)

    def show(_: object) -> None:
        for run in runs:
            text = f"{commands.heading_of(run)}\n{''.join(map(transcript.text_of, run.outputs))}"
            typer.echo(output.log_text(text.rstrip("\n"), colours=output.has_colours(sys.stdout)))

    data = [
        {"code": run.code, "count": run.count, "status": run.status, "outputs": run.outputs} for run in runs
    ]
    output.answer(data, show, json=json)


@kernel_app.command("export", help=_HELP["export"])
def _export(
    kernel: Kernel,
    to: Annotated[str | None, Option(metavar="FILE", help=_HELP["to"])] = None,
    json: Json = False,
) -> None:
    from lakeshore.kernel.client import commands

    path = commands.export(commands.find(kernel), to)
    output.answer({"path": str(path)}, f"wrote {path}", json=json)
