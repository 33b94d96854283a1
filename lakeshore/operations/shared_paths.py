"""Find the paths that several calls of a sweep have replaced, so that only one version is left."""

from __future__ import annotations

import math
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final

from lakeshore.base.text import some
from lakeshore.operations.frames import newest_of, value_in
from lakeshore.operations.sweep import JOBS_AT_ONCE, SweepJob
from lakeshore.planes.contract import VARIABLES_SUFFIX, Plane
from lakeshore.states import TERMINAL, State

_READ_SECONDS: Final = 2.0
_FRAMES: Final = 8


class SharedPaths:
    """Reads the ``replaced`` reports of a sweep's jobs."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._writers = defaultdict[bytes, set[str]](set)
        self._cursors: dict[str, int] = {}
        self._read_to_end: set[tuple[str, float]] = set()
        self._read_at = -math.inf
        self._notes: list[str] = []

    def notes(self, jobs: Sequence[SweepJob], *, has_ended: bool) -> list[str]:
        """Return a warning if jobs have written the same path."""
        if has_ended or time.monotonic() - self._read_at >= _READ_SECONDS:
            self._read_at = time.monotonic()
            calls = [job for job in jobs if job.origin.source and not job.origin.process]
            unread = [
                job for job in calls if job.state != State.QUEUED and _end_of(job) not in self._read_to_end
            ]
            for start in range(0, len(unread), JOBS_AT_ONCE):
                self._read(unread[start : start + JOBS_AT_ONCE])
            if unread:
                self._notes = self._describe(unread[0].origin.folder or "")
        return self._notes

    def _read(self, jobs: list[SweepJob]) -> None:
        cursors = {job.id + VARIABLES_SUFFIX: self._cursors.get(job.id, -1) for job in jobs}
        news = newest_of(self._plane, {}, cursors, most=_FRAMES)
        for job in jobs:
            for seq, data in news.journals.get(job.id + VARIABLES_SUFFIX, ()):
                self._cursors[job.id] = seq
                report = value_in(data)
                if type(report) is dict:
                    for path, *_ in report.get("replaced", ()):
                        self._writers[path].add(job.id)
            if job.state in TERMINAL and news.is_all:
                self._read_to_end.add(_end_of(job))

    def _describe(self, folder: str) -> list[str]:
        shared = {PurePath(os.fsdecode(path)): ids for path, ids in self._writers.items() if len(ids) > 1}
        if not shared:
            return []
        names = [
            str(path.relative_to(folder)) if path.is_relative_to(folder) else path.name for path in shared
        ]
        n_jobs = len(set().union(*shared.values()))
        warning = (
            f"{n_jobs:,} jobs wrote the same path, {some(names)}, so they overwrite each other's files. To "
            f"keep each job's file, write to run.write({names[0]!r}), and return that key"
        )
        return [warning]


def _end_of(job: SweepJob) -> tuple[str, float]:
    """Return what identifies one end of a job, which may be requeued."""
    return job.id, (job.row or {}).get("finished_at") or 0.0
