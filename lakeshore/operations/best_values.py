"""Read what is needed for the best values of many jobs. A `Sweep` has only a sample of a long curve."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from typing import Final

from lakeshore.metrics.numbers import Metric
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.sweep import SweepJob
from lakeshore.planes.contract import Plane
from lakeshore.states import State

Extremes = Mapping[str, Mapping[str, Metric]]
"""Curves by job id and key. They may be downsampled, but have their lowest and their highest value."""

_NEVER_SAMPLED: Final = 64
"""A `Sweep` reads at least this many frames of a finished job."""
_POINTS: Final = 16


class ExtremesReader:
    """Follows the extremes of the jobs of a `Sweep`.

    Attributes
    ----------
    is_behind : bool
        Whether the last read ran out of time.
    """

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._readers: dict[str, JobMetrics] = {}
        self._read_at: dict[str, tuple[int | None, int, int]] = {}
        self.is_behind = False

    def read(self, jobs: Iterable[SweepJob], seconds: float = math.inf) -> Extremes:
        """Read for about `seconds` at most. The result lacks the jobs that have not been read to the end."""
        deadline = time.monotonic() + seconds
        self.is_behind = False
        extremes = {}
        for job in jobs:
            curves = job.metrics if _has_extremes(job) else self._curves(job, deadline)
            if curves is not None:
                extremes[job.id] = curves
        return extremes

    def _curves(self, job: SweepJob, deadline: float) -> dict[str, Metric] | None:
        position = job.mark, job.cursor, job.progress_cursor
        if job.id not in self._readers:
            self._readers[job.id] = JobMetrics(self._plane, job.id, limit=_POINTS, reads_scalars=True)
        reader = self._readers[job.id]
        if self._read_at.get(job.id) != position:
            seconds = deadline - time.monotonic()
            if seconds > 0:
                reader.poll(seconds)
            if seconds <= 0 or reader.is_behind:
                self.is_behind = True
                return None
            self._read_at[job.id] = position
        return reader.curves


def _has_extremes(job: SweepJob) -> bool:
    """Return whether the sample is enough. A job that succeeds ends with an outline of its logged curves."""
    if job.row is None or job.row["started_at"] is None:
        return True
    return job.is_complete and job.state == State.SUCCEEDED and job.cursor + 1 < _NEVER_SAMPLED
