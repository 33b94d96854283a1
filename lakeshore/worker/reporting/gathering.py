"""Decide which of a job's yielded values share a commit.

A value that follows a pause is committed at once. While values keep coming, each commit doubles the time
until the next one, so a short burst is stored without delay and a long loop pays for few commits.

The thread that adds a value also commits it, because another thread would take turns with the job for the GIL
at each statement. The flusher only commits the values that no other value has followed in time.
"""

from __future__ import annotations

import math
from typing import Final

from lakeshore.worker.output import COMMIT_BYTES

PAUSE: Final = 0.03
"""A value that comes this many seconds after the previous one is committed at once."""
SHORTEST_WINDOW: Final = 0.001
LONGEST_WINDOW: Final = 0.12
"""The limits for the seconds between two commits. A value waits for at most the longest and a `PAUSE`."""


class Gathering:
    """The schedule for the buffered values of one job. Times are `time.monotonic` values.

    Attributes
    ----------
    due_at : float
        From this time on, the thread that adds a value commits the buffer.
    overdue_at : float
        At this time, the flusher commits the buffer.
    """

    due_at = overdue_at = -math.inf
    _active_at = -math.inf
    _window = 0.0
    _size_bytes = 0

    def add(self, now: float, size_bytes: int) -> None:
        """Record that a value has joined the buffer."""
        self._size_bytes += size_bytes
        if now - self._active_at >= PAUSE:
            self.start_over()
        elif self._size_bytes >= COMMIT_BYTES:
            self.due_at = -math.inf
        self._active_at = now

    def start_over(self) -> None:
        """Make the buffer due, and return to the shortest window, because the values have stopped coming."""
        self._window = 0.0
        self.due_at = -math.inf

    def begin_commit(self, now: float) -> None:
        """Record that the buffer has been emptied."""
        self._size_bytes = 0
        self._window = min(max(2 * self._window, SHORTEST_WINDOW), LONGEST_WINDOW)
        self._schedule(now)

    def end_commit(self, began_at: float, now: float) -> None:
        """Begin the window again. The time that a slow commit took is no pause of the job."""
        self._active_at = min(now, self._active_at + now - began_at)
        self._schedule(now)

    def _schedule(self, now: float) -> None:
        self.due_at = now + self._window
        self.overdue_at = self.due_at + min(self._window, PAUSE)
