"""Tell from the reports of a cell's job what a crash would cost."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

from lakeshore.errors import UnpackError
from lakeshore.operations.stored import SavingReport, StoredFacts
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import absence
from lakeshore.states import TERMINAL, State
from lakeshore.text import duration, timestamp


class Saving:
    """The snapshots of one job, as far as this process has read its reports.

    Attributes
    ----------
    report : SavingReport or None
        The latest report of the current attempt.
    """

    def __init__(self) -> None:
        self.report: SavingReport | None = None
        self._reported_at: float | None = None
        self._saved_at = 0.0
        self._read_at = -math.inf

    def note(self, report: SavingReport | None) -> None:
        """Record the result of a read of the job's journal, even if it found nothing new."""
        now = time.time()
        self.report = report
        if report is not None and report["saved_at"] not in (None, self._reported_at):
            self._reported_at = report["saved_at"]
            # The worker's clock may be wrong, but the snapshot has appeared between two reads.
            self._saved_at = min(max(report["saved_at"], self._read_at), now)
        self._read_at = now

    def saved_at(self, row: Mapping[str, Any]) -> float | None:
        """Return the time of an unfinished job's latest snapshot by this machine's clock, or None."""
        if self.report is None or self.report["saved_at"] is None or row["state"] in TERMINAL:
            return None
        return within_job(self._saved_at, row)

    def text(self, row: Mapping[str, Any], *, is_lasting: bool = False) -> str:
        """Return "saved 2 min ago", or "". A text that `is_lasting` is never updated, so it has the time."""
        saved_at = self.saved_at(row)
        if saved_at is None:
            return ""
        text = f"saved at {timestamp(saved_at)}" if is_lasting else f"saved {ago(saved_at)}"
        if row["state"] == State.QUEUED or absence(row, time.time()):
            text += ", and will resume from there"
        return text

    def warnings(self, row: Mapping[str, Any]) -> list[str]:
        """Return the job's warnings, and the obstacle to its snapshots unless the job has succeeded."""
        if self.report is None:
            return []
        obstacle = self.report["obstacle"]
        if obstacle is None or row["state"] == State.SUCCEEDED:
            return self.report["notes"]
        return [*self.report["notes"], obstacle]

    def remarks(self) -> list[str]:
        """Return the job's neutral sentences."""
        return [] if self.report is None else self.report["remarks"]


def saving_of(plane: Plane, id: str) -> Saving:
    """Read what a job has reported so far. A damaged journal has no report."""
    facts = StoredFacts(plane, id)
    saving = Saving()
    try:
        facts.read(until_ending=True)
    except UnpackError:
        return saving
    saving.note(facts.saving)
    return saving


def within_job(at: float, row: Mapping[str, Any]) -> float:
    """Limit a time by a worker's clock, which may be wrong, to the lifetime of the job in `row`."""
    earliest = row.get("submitted_at") or 0.0
    latest = row.get("finished_at") or time.time()
    return min(max(at, earliest), latest)


def ago(at: float) -> str:
    """Return the age of a snapshot, such as "2 min ago"."""
    seconds = max(0, int(time.time() - at))
    return f"{seconds} s ago" if seconds < 10 else f"{duration(seconds)} ago"
