"""Follow the cells of ``lakeshore kernel run``, and report how they have ended, or how to get the rest."""

from __future__ import annotations

import shlex
import signal
from dataclasses import asdict
from pathlib import Path
from typing import Final

from lakeshore.base.text import plural
from lakeshore.cli import output
from lakeshore.cli.cell_output import CellPrinter
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.shell.run import ShellRun, Viewer

_EXIT_CODES: Final = {"ok": 0, "error": output.FAILED, "running": 4}


def follow(run: ShellRun, figures: Path | None, *, json: bool) -> int:
    """Print the output and the outcome of a run, and return the exit code."""
    signals: list[int] = []

    def leave(number: int, frame: object) -> None:
        """Leave between two messages, so that nothing is lost. A second signal ends any wait."""
        signals.append(number)
        run.deadline = 0.0
        if len(signals) > 1:
            raise KeyboardInterrupt

    def catch_signals() -> None:
        signal.signal(signal.SIGINT, leave)
        signal.signal(signal.SIGTERM, leave)

    exit_code = None
    printer = CellPrinter(run, figures, json=json)
    try:
        run.follow(Viewer(printer.show, printer.remember, output.note, catch_signals))
    except (KeyboardInterrupt, LakeshoreError) as error:
        if run.token is None:  # nothing has been sent
            raise
        output.note(str(error) or "interrupted.")
        exit_code = output.UNREACHABLE if isinstance(error, LakeshoreError) else output.INTERRUPTED
    printer.finish()
    status = _status(run)
    command = _resuming(run, figures, json=json)
    message = _message(run, command, has_shown_error=printer.collected.error is not None)
    if json:
        cells = [
            {"code": each.code, "count": each.count, "status": each.status, "result": each.result}
            for each in run.cells.values()
        ]
        data = {
            "status": status,
            **{name: stream.file.getvalue() for name, stream in printer.streams.items()},
            **asdict(printer.collected),
            "cells": cells,
            "message": message,
            "resume": command,
        }
        output.answer(data, "", json=True)
    elif message:
        output.note(message)
    if signals and status == "running":
        return 128 + signals[0]
    return exit_code or _EXIT_CODES[status]


def _status(run: ShellRun) -> str:
    if run.token:
        return "running"
    return "ok" if all(cell.status == "ok" for cell in run.cells.values()) else "error"


def _resuming(run: ShellRun, figures: Path | None, *, json: bool) -> str | None:
    """Return the command that gets the rest, if there is any. The kernel's id works in any directory."""
    options = [] if figures is None else ["--figures", str(figures.absolute())]
    options += ["--json"] if json else []
    return run.token and shlex.join(
        ["lakeshore", "kernel", "run", run.record.id, "--resume", run.token, *options]
    )


def _message(run: ShellRun, command: str | None, *, has_shown_error: bool) -> str | None:
    """Return what the output of the cells does not show."""
    if command:
        if not run.is_confirmed:
            state = "on its way to the kernel, or running there"
        elif run.has_started:
            state = "still running"
        else:
            state = "queued, and runs as soon as the kernel is ready"
        return f"the code is {state}. To get the rest of its output, run:\n  {command}"
    statuses = [cell.status for cell in run.cells.values()]
    if "lost" in statuses:
        return (
            "the kernel has no record of how this code ended: it has not arrived, or its output is no longer "
            f"stored. `lakeshore kernel output {run.record.id}` shows what has run."
        )
    errors = [cell.error for cell in run.cells.values() if cell.error and cell.count is None]
    if errors and not has_shown_error:  # the journal lacks the errors of a relay
        return errors[0]
    n_aborted = statuses.count("aborted")
    if n_aborted:
        text = f"{n_aborted} {plural(n_aborted, 'cell')} did not run, after an error or an interrupt."
        position = next(cell.position for cell in run.cells.values() if cell.status != "ok")
        return text if position is None else f"{text} To continue, begin --cells at {position}."
    return None
