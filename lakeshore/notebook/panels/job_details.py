"""What panels say beyond the rows of their jobs: one job's "Details", and the notes of a sweep."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import one_line
from lakeshore.metrics.stacks import StackReader
from lakeshore.notebook.panels.reader import Cursor
from lakeshore.notebook.render.state import PanelState
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.saving import Saving
from lakeshore.operations.stack import stack_lines
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import is_resumable_call, listed_envelope, packages_text, run_time
from lakeshore.operations.sweep import SweepJob
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import LOG_SUFFIX, Plane
from lakeshore.planes.workers import Share, share_of
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import Origin

_MOST_WORKERS: Final = 1000
_LONGEST_NAME: Final = 44
_notebooks: dict[str, str] = {}
"""The notebook of each worker that a panel has asked about, or "" if it has none."""
_READ_SECONDS: Final = 2.0
_MOST_READS: Final = 8
"""How many jobs one poll reads. The next poll continues with the others."""
_MOST_NOTES: Final = 3
_DISPLAY_SECONDS: Final = 5.0
_LONGEST_READ_SECONDS: Final = 0.1


class JobDetails:
    """The details of one job.

    Attributes
    ----------
    stacks : StackReader
        Takes the values of the job's progress journal.
    """

    def __init__(self, plane: Plane, id: str) -> None:
        self._plane = plane
        self._id = id
        self.stacks = StackReader()

    @cached_property
    def _origin_and_packages(self) -> tuple[Origin, str]:
        envelope: wire.Envelope | None = listed_envelope(self._plane, self._id)
        if envelope is None:
            return Origin(), ""
        return Origin.of(envelope), packages_text(envelope.fn, envelope.cfg.get("record"))

    def restart(self) -> None:
        """Forget the stack of an earlier attempt."""
        self.stacks = StackReader()

    def apply(self, panel: PanelState, row: Mapping[str, Any], now: float) -> list[str]:
        """Update a panel, and return a note if the job depends on the kernel of another notebook."""
        origin, panel.packages = self._origin_and_packages
        seconds = run_time(row, now) if row["state"] == State.RUNNING else None
        panel.stack = []
        if self.stacks.stack is not None and seconds is not None:
            panel.stack = stack_lines(self.stacks.stack, panel.usage, seconds, with_age=False)
        path = self._notebook_of(panel.worker, row["queue"]) if panel.worker else ""
        name = one_line(Origin(path=path).notebook, _LONGEST_NAME)
        panel.place = f"the kernel of {name}" if name else None  # the feed adds the hardware of a cell
        if seconds is None or not path or not origin.path or path == origin.path:
            return []
        return [
            f"this job's worker runs in the kernel of {name}. If that stops, the job returns to the queue"
        ]

    def _notebook_of(self, worker_id: str, queue: str) -> str:
        # The id tells a kernel's worker only in a SQLite file.
        if capabilities(self._plane).path is not None and share_of(worker_id) != Share(None):
            return ""
        if worker_id not in _notebooks:
            workers = {each.worker_id: each.inventory for each in described_workers(self._plane, queue)}
            notebook = getattr(workers.get(worker_id), "notebook", "")
            remember(_notebooks, worker_id, notebook, most=_MOST_WORKERS)
        return _notebooks.get(worker_id, "")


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


class DisplayNote:
    """Reads the log of the first job that has started, since all jobs of a sweep run the same code."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._id = ""
        self._log: Cursor | None = None
        self._read_at = -math.inf
        self._has_displays = False

    def notes(self, jobs: Sequence[SweepJob], *, has_ended: bool) -> list[str]:
        """Return the note if that job has a rich display."""
        if self._log is None:
            self._id = next((job.id for job in jobs if job.row is not None and job.row["fence"]), "")
            self._log = Cursor(self._plane, self._id + LOG_SUFFIX) if self._id else None
        is_due = has_ended or time.monotonic() >= self._read_at + _DISPLAY_SECONDS
        if self._log is not None and is_due and not (self._has_displays or self._log.finished):
            self._read_at = time.monotonic()
            events = self._log.read(self._read_at + _LONGEST_READ_SECONDS)
            self._has_displays = any(_is_rich(getattr(event, "value", None)) for event in events)
        if not self._has_displays:
            return []
        return [
            f"to see the figures and displays of one job, run `%lakeshore stream {shorten_ids(self._id)}`"
        ]


def _is_rich(item: object) -> bool:
    match item:
        case {"display": dict(data)}:
            return bool(data.keys() - {"text/plain"})
    return False
