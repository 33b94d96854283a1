"""The options of ``lakeshore kernel run``. Scripts call it in a loop, so it imports only what it needs."""

from __future__ import annotations

import atexit
import gc
import math
import sys
import time
from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from lakeshore.base.text import parse_duration
from lakeshore.cli.invoking import invoke
from lakeshore.cli.output import INTERRUPTED, note


def run(
    kernel: Annotated[
        str, Argument(metavar="KERNEL", help="The id of a kernel, or the path of its notebook.")
    ],
    file: Annotated[
        str | None, Argument(metavar="FILE", help="A script to run as one cell, or - for the standard input.")
    ] = None,
    code: Annotated[str | None, Option("-c", "--code", metavar="CODE", help="The code to run.")] = None,
    cells: Annotated[
        str | None,
        Option(
            metavar="CELLS",
            help="Run these cells of the saved notebook, up to the first error: 'all', or positions such as "
            "'3,5-8' or '5-', which count all cells from 1.",
        ),
    ] = None,
    kernelspec: Annotated[
        str | None,
        Option(
            "--kernel",
            metavar="NAME",
            help="Use or start the notebook's kernel of this kernelspec, such as lakeshore-gpubox.",
        ),
    ] = None,
    wait: Annotated[
        str | None,
        Option(
            metavar="DURATION", help="Return after this time, such as 60 or 5m, while the code continues."
        ),
    ] = None,
    resume: Annotated[
        str | None,
        Option(
            metavar="RUN", help="Get the rest of an earlier command's output. RUN is in its last message."
        ),
    ] = None,
    figures: Annotated[
        Path | None, Option(metavar="DIR", help="Save figures here (default: a temporary directory).")
    ] = None,
    json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
) -> int:
    """Run code in a notebook's kernel, whether the notebook is open or closed. Start one if it has none.

    Ctrl-C leaves the code running. The exit code is 0 after a success, 1 after an error in the code, and 4 if
    the code is still running after --wait.
    """
    from lakeshore.cli.kernel_following import follow
    from lakeshore.kernel.shell import choosing, sources
    from lakeshore.kernel.shell.run import ShellRun

    seconds = math.inf
    if wait is not None:
        from lakeshore.cli.options import read_value

        seconds = read_value(parse_duration, wait, "--wait")
    sources.check_one_source(file, code, cells, resume)
    spec = None if kernelspec is None else choosing.spec_named(kernelspec)
    if resume is not None:
        shell_run = ShellRun.resumed(choosing.kernel_of(kernel, spec), resume)
    else:
        record = choosing.existing_kernel(kernel, spec)
        notebook = choosing.path_of(kernel) if record is None else record.notebook
        chosen = sources.cells_to_run(notebook or "", file, code, cells)
        shell_run = ShellRun.new(record or choosing.start_kernel(kernel, spec, note), chosen)
    shell_run.deadline = time.monotonic() + seconds
    exit_code = follow(shell_run, figures, json=json)
    if exit_code == INTERRUPTED:  # `invoke` would add its message about submitted jobs
        sys.exit(exit_code)
    return exit_code


def run_alone(argv: list[str]) -> int:
    """Run the command as the only one of a process, and return its exit code."""
    atexit.register(gc.freeze)  # the last garbage collections would take a tenth of the command's time
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)
    app.command(context_settings={"help_option_names": ["-h", "--help"]})(run)
    return invoke(app, "lakeshore kernel run", argv)
