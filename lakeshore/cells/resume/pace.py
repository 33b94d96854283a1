"""Decide when a cell is saved, so that snapshots take a small part of its time."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from lakeshore.cells.resume.places import MOST_DEPTH

INTERVAL_SECONDS: Final = 60.0
"""The default for the least time between two snapshots, and before the first."""
SHARE: Final = 0.05
"""The largest part of the run time that snapshots take by default."""
_BYTES_A_SECOND: Final = 200e6
"""The speed that is assumed until the first snapshot has been measured. It is that of a slow disk."""
_INNER_SECONDS: Final = 5.0
"""With a given interval, inner loops may spend this long on snapshots before `SHARE` limits them."""
_SHORT_SECONDS: Final = 5.0
"""A cell that has run for less time may finish before a stopping worker's grace period ends."""
DEPTHS: Final = range(MOST_DEPTH + 1)


class Pace:
    """The times at which save points are due, by the number of loops around them.

    An inner point is due later than an outer one, so that a cell with short epochs is saved between them.

    Parameters
    ----------
    every : float or None
        The user's interval in seconds, which replaces the limit on the cost.
    is_stopping : callable
        Returns whether the worker is shutting down, which makes every point due.
    share : float
        The largest part of the run time that snapshots take.
    """

    def __init__(
        self,
        every: float | None,
        is_stopping: Callable[[], bool],
        clock: Callable[[], float] = time.monotonic,
        *,
        share: float = SHARE,
    ) -> None:
        self._share = share
        self.interval = INTERVAL_SECONDS if every is None else every
        self._is_limited = every is None
        self.is_worker_stopping = is_stopping
        self._clock = clock
        self._started_at = clock()
        self._spent = 0.0
        self._spent_inside = 0.0
        self._is_measured = False
        self._due_at = [math.inf for _ in DEPTHS]
        self._not_before = [-math.inf for _ in DEPTHS]  # also if the worker is stopping
        self._failures = [0 for _ in DEPTHS]
        self._plan(self._started_at + self.interval)

    def _plan(self, first: float) -> None:
        inner = self._started_at + (self._spent_inside - _INNER_SECONDS) / self._share
        for depth in DEPTHS:
            self._due_at[depth] = first
            if depth > 1:
                self._due_at[depth] = max(first + (depth - 1) * self.interval, inner)

    def hurry(self, seconds: float) -> None:
        """Make all points due after this time at the latest, for the first snapshot."""
        self._due_at = [min(each, self._started_at + seconds) for each in self._due_at]

    def _affordable_at(self, seconds: float) -> float:
        """Return when the cell will have run long enough for another snapshot that takes this long."""
        if not self._is_limited:
            return -math.inf
        return self._started_at + (self._spent + seconds) / self._share

    def is_affordable(self) -> bool:
        """Return whether the snapshots so far have left time for another one."""
        return self._affordable_at(0.0) <= self._clock()

    def is_stopping(self) -> bool:
        """Return whether the cell should be saved at once, and then leave its worker."""
        is_short = self._clock() < self._started_at + min(_SHORT_SECONDS, self.interval)
        return not is_short and self.is_worker_stopping()

    def is_due(self, depth: int) -> bool:
        """Return whether a point within this many loops should be saved."""
        now = self._clock()
        return now >= self._due_at[depth] or (now >= self._not_before[depth] and self.is_stopping())

    def overdue_seconds(self) -> float:
        """Return for how long the outermost loop has been due."""
        return self._clock() - self._due_at[1]

    def postpones(self, size_bytes: int, seconds: float) -> bool:
        """Return whether a first snapshot of this size must wait. Finding its size took `seconds`."""
        if self._is_measured or self.is_stopping():
            return False
        self._is_measured = True
        expected = seconds + size_bytes / _BYTES_A_SECOND
        if self._affordable_at(expected) <= self._clock():
            return False
        self._spent += seconds
        self._plan(self._affordable_at(expected))
        return True

    def note_saved(self, depth: int, seconds: float) -> None:
        """Plan the next snapshot after one that took this long."""
        self._spend(depth, seconds)
        self._is_measured = True
        self._failures = [0 for _ in DEPTHS]
        self._plan(max(self._clock() + self.interval, self._affordable_at(seconds)))

    def note_failed(self, depth: int, seconds: float) -> None:
        """Put off the points at this depth after an attempt that took this long. Outer ones stay due."""
        self._spend(depth, seconds)
        now = self._clock()
        again = max(now + self.interval, self._affordable_at(seconds))
        if depth > 1:
            again = max(again, now + 2 ** min(self._failures[depth], 10) * seconds / self._share)
            self._not_before[depth] = now + seconds
        self._failures[depth] += 1
        # Whatever prevents saving a loop also prevents saving the loops within it.
        for each in DEPTHS[depth:] if depth else (0,):
            self._due_at[each] = max(self._due_at[each], again)

    def _spend(self, depth: int, seconds: float) -> None:
        self._spent += seconds
        if depth > 1:
            self._spent_inside += seconds
