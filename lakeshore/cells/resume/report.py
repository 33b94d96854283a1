"""Tell the notebook what a crash would cost, and what has happened to earlier attempts."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from lakeshore.base.locks import RLock
from lakeshore.cells.resume.aspects import Runner
from lakeshore.errors import DispatchError
from lakeshore.operations.stored import SavingReport
from lakeshore.worker.children.crashes import crashes_in, has_finished_calls

_OBSTACLE: Final = "obstacle"
_NOTHING: Final = SavingReport(saved_at=None, line=None, obstacle=None, notes=[], remarks=[])


class Report:
    """The content of a `SavingReport`, which `send` writes if it has changed. Any thread may use it."""

    def __init__(self, sink: Runner, write: Callable[[SavingReport], object]) -> None:
        self.saved_at: float | None = None
        self.line: int | None = None
        self.obstacle: str | None = None
        self.notes: list[str] = []
        self.remarks: list[str] = []
        self._sink = sink
        self._write = write
        self._sent = _NOTHING
        self._lock = RLock()

    def note_restart(self) -> None:
        """Record that the cell starts at its first line again, since it had not been saved."""
        why = "it had no snapshot"
        remembered = self._sink.remembered()
        # With a journal, the cell has lost little, and the user need not remove the obstacle.
        for value in () if any(map(has_finished_calls, remembered)) else remembered:
            if type(value) is dict and _OBSTACLE in value:
                why = f"it could not be saved: {value[_OBSTACLE]}"
        self.notes.append(f"the cell started again from its first line, because {why}")

    def note_crashes(self) -> None:
        """Warn of the crashes of earlier attempts, which have not failed the job."""
        for how in crashes_in(self._sink.remembered()):
            note = f"the job ran again, because its process {how}"
            if note not in self.notes:
                self.notes.append(note)

    def note_obstacle(self, obstacle: str) -> None:
        """Report why the cell cannot be saved, also to the next attempt."""
        if obstacle == self.obstacle:
            return
        self.obstacle = obstacle
        if self.saved_at is None:
            with contextlib.suppress(DispatchError):  # the next attempt then gives no reason
                self._sink.remember({_OBSTACLE: obstacle})
        self.send()

    def send(self) -> None:
        """Write the report, unless the notebook has it already."""
        with self._lock:
            report = self._current()
            if report != self._sent:
                self._sent = report
                self._write(report)

    def _current(self) -> SavingReport:
        if self._sink.has_own_checkpoints:
            return _NOTHING
        return SavingReport(
            saved_at=self.saved_at,
            line=self.line,
            obstacle=self.obstacle,
            notes=list(self.notes),
            remarks=list(self.remarks),
        )
