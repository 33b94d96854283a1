"""``lakeshore connect`` and ``lakeshore disconnect``."""

from __future__ import annotations

import shlex
from typing import Annotated

from typer import Argument, Option

from lakeshore.base.text import parse_duration
from lakeshore.cli import output
from lakeshore.cli.options import Json, read_value
from lakeshore.operations.connect import HELP, close_connection, open_connection

_HELP = {name: f"{text[0].upper()}{text[1:]}." for name, text in HELP.items()}

# `kernel add` has these too. Its --idle and its --python differ.
Host = Annotated[str | None, Argument(metavar="HOST", help=_HELP["host"])]
Queue = Annotated[str, Option(metavar="NAME", help=_HELP["queue"])]
Python = Annotated[str | None, Option(metavar="PATH", help=_HELP["python"])]
Cd = Annotated[str | None, Option(metavar="DIR", help=_HELP["cd"])]
Gpus = Annotated[str | None, Option(metavar="N,…", help=_HELP["gpus"])]
Workers = Annotated[int, Option(min=1, metavar="N", help=_HELP["workers"])]
GpusPerWorker = Annotated[int, Option(min=1, metavar="N", help=_HELP["gpus_per_worker"])]
Slurm = Annotated[str | None, Option(metavar="OPTIONS", help=_HELP["slurm"])]
Allocations = Annotated[int | None, Option(min=1, metavar="N", help=_HELP["allocations"])]
Setup = Annotated[str | None, Option(metavar="COMMANDS", help=_HELP["setup"])]
TakeOver = Annotated[bool, Option("--take-over", help=_HELP["take_over"])]


def connect(
    host: Host = None,
    queue: Queue = "gpu",
    python: Python = None,
    cd: Cd = None,
    gpus: Gpus = None,
    workers: Annotated[int | None, Option(min=1, metavar="N", help=_HELP["workers"])] = None,
    gpus_per_worker: Annotated[int | None, Option(min=1, metavar="N", help=_HELP["gpus_per_worker"])] = None,
    slurm: Slurm = None,
    allocations: Allocations = None,
    idle: Annotated[str | None, Option(metavar="DURATION", help=_HELP["idle"])] = None,
    setup: Setup = None,
    take_over: TakeOver = False,
    forget: Annotated[bool, Option("--forget", help=_HELP["forget"])] = False,
    yes: Annotated[bool, Option("--yes", "-y", help=_HELP["yes"])] = False,
    json: Json = False,
) -> None:
    """Set up another machine or a SLURM cluster to run jobs, using ssh.

    The command copies this Python environment to the host, and starts an agent there that stores the jobs and
    starts workers. Other commands then reach the host with --plane ssh://HOST or LAKESHORE_URL.
    """
    plane, text = open_connection(
        host,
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
        take_over=take_over,
        forget=forget,
        yes=yes,
    )
    plane.close()
    usage = f"to use it in this shell, run: export LAKESHORE_URL={shlex.quote(plane.url)}"
    output.answer({"url": plane.url}, f"{text}\n{usage}", json=json)


def disconnect(
    host: Annotated[
        str | None,
        Argument(metavar="HOST", help="The machine to disconnect from. Default: the host in LAKESHORE_URL."),
    ] = None,
    stop: Annotated[bool, Option("--stop", help=_HELP["stop"])] = False,
    remove: Annotated[bool, Option("--remove", help=_HELP["remove"])] = False,
    json: Json = False,
) -> None:
    """Log out of a connected machine, or stop or remove its agent."""
    text = close_connection(host, stop=stop, remove=remove)
    output.answer({"stopped": stop or remove, "removed": remove}, text, json=json)
