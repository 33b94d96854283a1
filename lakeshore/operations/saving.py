"""Tell from the reports of a job what a crash would cost."""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Mapping
from typing import Any, Final

from lakeshore.base.text import duration, timestamp
from lakeshore.errors import WireError
from lakeshore.operations.stored import SavingReport, StoredFacts
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import absence
from lakeshore.states import TERMINAL, State

CELL_TAG: Final = "cell:[0-9a-f]{20}"
"""The pattern of the tag that ``%%lakeshore run`` gives its jobs."""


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
        if not _is_report(report):  # any worker can write to the journal
            report = None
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
        """Return "saved 2 min ago (14:02)", or "". A text that `is_lasting` has a date instead of an age."""
        saved_at = self.saved_at(row)
        if saved_at is None:
            return ""
        if is_lasting:
            text = f"saved at {timestamp(saved_at)}"
        else:  # a notebook may be saved at any moment, and then keeps the text
            text = f"saved {ago(saved_at)} ({time.strftime('%H:%M', time.localtime(saved_at))})"
        if row["state"] == State.QUEUED or absence(row, time.time()):
            text += ", and will resume from there"
        return text

    def warnings(self) -> list[str]:
        """Return the job's warnings, and the obstacle to its snapshots if there is one."""
        if self.report is None:
            return []
        obstacle = self.report["obstacle"]
        if obstacle is None:
            return self.report["notes"]
        return [*self.report["notes"], obstacle]

    def remarks(self) -> list[str]:
        """Return the job's neutral sentences."""
        return [] if self.report is None else self.report["remarks"]

    def notes(self) -> list[str]:
        """Return the remarks and the warnings."""
        return [*self.remarks(), *self.warnings()]

    def read(self, facts: StoredFacts) -> None:
        """Read whatever is new in the job's journal."""
        # A damaged journal must not keep a job from being shown.
        with contextlib.suppress(WireError, LookupError, TypeError, ValueError):
            facts.read(until_ending=True)
            self.note(facts.saving)


def _is_report(value: Any) -> bool:
    match value:
        case {"saved_at": float() | None, "obstacle": str() | None, "notes": list(), "remarks": list()}:
            is_time = math.isfinite(value["saved_at"] or 0.0)
            return is_time and all(type(text) is str for text in value["notes"] + value["remarks"])
    return False


def is_cell(row: Mapping[str, Any]) -> bool:
    """Return whether ``%%lakeshore run`` has submitted a job."""
    return any(re.fullmatch(CELL_TAG, tag) for tag in row.get("tags") or ())


def may_have_snapshots(row: Mapping[str, Any]) -> bool:
    """Return whether ``%%lakeshore run`` has submitted a job, and a worker has ever claimed it."""
    return bool(row.get("fence")) and is_cell(row)


def saving_of(plane: Plane, row: Mapping[str, Any], *, is_resumable_call: bool = False) -> Saving:
    """Return what the job in `row` has reported so far."""
    saving = Saving()
    if is_resumable_call or may_have_snapshots(row):
        saving.read(StoredFacts(plane, row["id"]))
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
