"""Summarize what one job has reported: the range of each metric, the leading ones, and the progress."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.text import one_line, precise_duration
from lakeshore.charts.numbers import cell_text, number
from lakeshore.metrics.names import Goal, goal, key_among, ranked
from lakeshore.metrics.numbers import EPOCHS, Metric, Progress
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.sweep import SweepJob
from lakeshore.planes.contract import Plane
from lakeshore.states import State

_LEADING: Final = 3
Extremes = Mapping[str, Mapping[str, Metric]]
"""Curves by job id and key. They may be downsampled, but have their lowest and their highest value."""
_NEVER_SAMPLED: Final = 64
"""A `Sweep` reads at least this many frames of a finished job."""
_POINTS: Final = 16


class Score(NamedTuple):
    """The latest value and the range of a metric.

    Attributes
    ----------
    lowest, highest : float or None
        None if the metric has fewer than two finite values.
    best_at : float or None
        The first position on `axis` with the best value, if the metric has a goal.
    """

    key: str
    latest: Any
    lowest: float | None
    highest: float | None
    best_at: float | None
    axis: str


def scores_of(metrics: Mapping[str, Metric], stated: Mapping[str, Goal]) -> list[Score]:
    """Return the score of each metric except counters, the most important first."""
    stated = {key_among(name, metrics): better for name, better in stated.items()}
    return [_score(metrics[key], stated.get(key, goal(key))) for key in ranked(metrics)]


def _score(metric: Metric, better: Goal) -> Score:
    points = [(x, y) for x, y in zip(metric.places, metric.points, strict=True) if math.isfinite(y)]
    if len(points) < 2:
        return Score(metric.key, metric.value, None, None, None, metric.axis)
    lowest_at, lowest = min(points, key=lambda point: point[1])
    highest_at, highest = max(points, key=lambda point: point[1])
    best_at = {Goal.LOWER: lowest_at, Goal.HIGHER: highest_at}.get(better)
    return Score(metric.key, metric.value, lowest, highest, best_at, metric.axis or "value")


def metrics_text(metrics: Mapping[str, Metric]) -> str:
    """Return the latest values of the most important metrics, such as ``val_loss 0.21 · loss 0.18``."""
    keys = ranked(metrics)[:_LEADING]
    return " · ".join(f"{one_line(key, 32)} {cell_text(metrics[key].value)}" for key in keys)


def progress_text(progress: Progress, elapsed: float | None = None) -> str:
    """Describe progress. `elapsed` is the job's run time, from which the remaining time may be estimated."""
    fraction = progress.fraction
    unit = f" {EPOCHS}" if progress.is_captured and progress.note == EPOCHS else ""
    done = number(round(progress.done, 1) if progress.is_captured else progress.done)
    if fraction is None:
        words = [done]
    elif progress.total == 1:
        words = [f"{fraction:.0%}"]
    else:
        words = [f"{done} of {number(progress.total)}{unit}, {fraction:.0%}"]
    left = progress.left
    if not progress.is_captured and fraction and 0.01 <= fraction < 1 and elapsed and elapsed > 1:
        left = elapsed * (1 - fraction) / fraction
    if left:
        words.append(f"about {precise_duration(math.ceil(left))} left")
    if progress.note and not unit:
        words.append(one_line(progress.note, 120))
    return " · ".join(words)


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
