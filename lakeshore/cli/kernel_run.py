"""The body of ``lakeshore kernel run``: choose the code, follow it, and report how it has ended."""

from __future__ import annotations

import shlex
import signal
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from lakeshore.base.text import plural
from lakeshore.cli import output
from lakeshore.cli.cell_output import CellPrinter
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.shell import sources
from lakeshore.kernel.shell.run import ShellRun, Viewer

_EXIT_CODES: Final = {"ok": 0, "error": output.FAILED, "running": 4}


@dataclass
class RunCommand:
    """The arguments of the command. `wait` is in seconds."""

    kernel: str
    file: str | None
    code: str | None
    cells: str | None
    resume: str | None
    wait: float | None
    figures: Path | None
    json: bool
    _signal: int | None = None

    def run(self) -> int:
        """Run the command, and return its exit code."""
        record = sources.kernel_of(self.kernel)
        run = self._run_in(record)
        if self.wait is not None:
            run.deadline = time.monotonic() + self.wait
        printer = CellPrinter(run, Path(record.notebook or record.id).stem, self.figures, json=self.json)
        try:
            run.follow(Viewer(printer.show, output.note, lambda: self._catch_signals(run)))
        except (KeyboardInterrupt, LakeshoreError) as error:
            if run.token is None:  # nothing has been sent
                raise
            output.note(f"stopped following the code: {str(error) or 'interrupted.'}")
        printer.finish()
        status = self._report(record, run, printer)
        return 128 + self._signal if self._signal and status == "running" else _EXIT_CODES[status]

    def _run_in(self, record: KernelRecord) -> ShellRun:
        n_sources = sum(each is not None for each in (self.file, self.code, self.cells, self.resume))
        if n_sources > 1 or (n_sources == 0 and (sys.stdin is None or sys.stdin.isatty())):
            raise ValueError(
                "expected one of -c CODE, a file, code on the standard input, --cells or --resume."
            )
        if self.resume is not None:
            return ShellRun.resumed(record, self.resume)
        if self.cells is not None:
            codes = sources.cells_in(record.notebook or self.kernel, self.cells)
        else:
            codes = [sources.code_in(self.file or "-") if self.code is None else self.code]
        codes = [code for code in codes if code.strip()]
        if not codes:
            raise ValueError(f"there is no code to run in {'those cells' if self.cells else 'the input'}.")
        return ShellRun.new(record, codes)

    def _catch_signals(self, run: ShellRun) -> None:
        """Leave between two messages, so that nothing is lost. A second signal ends any wait."""

        def leave(number: int, frame: object) -> None:
            if self._signal is not None:
                raise KeyboardInterrupt
            self._signal = number
            run.deadline = 0.0

        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, leave)

    def _report(self, record: KernelRecord, run: ShellRun, printer: CellPrinter) -> str:
        """Say what the output does not show, and return the status of the run."""
        statuses = [cell.status for cell in run.cells.values()]
        status = "running" if run.token else "ok" if set(statuses) == {"ok"} else "error"
        command = run.token and self._resuming(record, run.token)
        message = None
        if command:
            has_started = any(cell.count for cell in run.cells.values())
            state = "still running" if has_started else "queued, and runs as soon as the kernel is ready"
            message = f"the code is {state}. To get the rest of its output, run:\n  {command}"
        elif "lost" in statuses:
            message = (
                "the kernel has no record of how this code ended: it has not arrived, or its output is no "
                f"longer stored. `lakeshore kernel output {record.id}` shows what has run."
            )
        elif n_aborted := statuses.count("aborted"):
            message = f"{n_aborted} {plural(n_aborted, 'cell')} did not run, after an error or an interrupt."
        if self.json:
            cells = [
                {"code": each.code, "count": each.count, "status": each.status} for each in run.cells.values()
            ]
            texts = {name: stream.file.getvalue() for name, stream in printer.streams.items()}
            ending = {"cells": cells, "message": message, "resume": command}
            output.answer({"status": status, **texts, **asdict(printer.collected), **ending}, "", json=True)
        elif message:
            output.note(message)
        return status

    def _resuming(self, record: KernelRecord, token: str) -> str:
        """Return the command that gets the rest. The id of the kernel works in any directory."""
        words = ["lakeshore", "kernel", "run", record.id, "--resume", token]
        if self.figures is not None:
            words += ["--figures", str(self.figures.absolute())]
        return shlex.join([*words, "--json"] if self.json else words)
