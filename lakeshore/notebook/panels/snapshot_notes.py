"""What the panel of a sweep says about the snapshots of its calls."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import cached_property
from typing import Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.operations.saving import Saving
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import is_resumable_call
from lakeshore.operations.sweep import SweepJob
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL

_READ_SECONDS: Final = 2.0
_MOST_READS: Final = 8
"""How many jobs one poll reads. The next poll continues with the others."""
_MOST_NOTES: Final = 3


class SnapshotNotes:
    """The warnings and obstacles of the calls that were submitted with ``--resume``.

    Attributes
    ----------
    is_behind : bool
        Whether the sweep has ended, and the notes of some jobs are still unread.
    """

    def __init__(self, plane: Plane, ids: Sequence[str]) -> None:
        self.is_behind = False
        self._plane = plane
        self._ids = ids
        self._facts: dict[str, StoredFacts] = {}
        self._read_at: dict[str, float] = {}  # infinite once the job has finished
        self._warnings: dict[str, list[str]] = {}

    @cached_property
    def _do_resume(self) -> bool:
        return bool(self._ids) and is_resumable_call(self._plane, self._ids[0])

    def notes(self, jobs: Sequence[SweepJob], *, has_ended: bool) -> list[str]:
        """Return each warning once, after the first job that has given it."""
        if not self._do_resume:
            return []
        now = time.monotonic()
        due = [job for job in jobs if self._is_due(job, now, has_ended=has_ended)]
        due.sort(key=lambda job: self._read_at.get(job.id, -math.inf))
        for job in due[:_MOST_READS]:
            self._read(job, now)
        self.is_behind = has_ended and any(job.state in TERMINAL for job in due[_MOST_READS:])
        first_jobs: dict[str, str] = {}
        for id, warnings in self._warnings.items():
            for text in warnings:
                first_jobs.setdefault(text, id)
        notes = [f"job {shorten_ids(id)}: {text}" for text, id in first_jobs.items()]
        if len(notes) > _MOST_NOTES:
            notes[_MOST_NOTES:] = ["there are more notes about snapshots, which `%lakeshore show JOB` lists"]
        return notes

    def _is_due(self, job: SweepJob, now: float, *, has_ended: bool) -> bool:
        claims = (job.row or {}).get("fence", 0)
        if not claims or (claims == 1 and job.state in TERMINAL):  # it has not needed a snapshot
            self._warnings.pop(job.id, None)
            return False
        return self._read_at.get(job.id, -math.inf) <= (now if has_ended else now - _READ_SECONDS)

    def _read(self, job: SweepJob, now: float) -> None:
        facts = self._facts.setdefault(job.id, StoredFacts(self._plane, job.id))
        saving = Saving()
        saving.read(facts)
        self._warnings[job.id] = saving.warnings()
        self._read_at[job.id] = math.inf if job.state in TERMINAL else now
