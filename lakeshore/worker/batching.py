"""The rule for how many short jobs a slot claims together, and for how long it gathers their completions.

A batch shares one commit, so its *window* is a multiple of the time that a commit takes. A fixed window would
collapse on a busy or distant database: the batches would shrink, and their commits would add to the load.

This module reads no clock. The slot reports what it has measured.
"""

from __future__ import annotations

import math
from typing import Final

SHORTEST_WINDOW: Final = 0.005
"""The window while commits are fast, in seconds."""
LONGEST_WINDOW: Final = 0.05
"""The window while commits are slow, in seconds."""
LONGEST_HOLD: Final = 0.2
"""The seconds after which the jobs of a batch that have not started are returned to their queue."""
MOST_TOGETHER: Final = 64
"""The maximum number of jobs in a batch, and therefore of those that a crash can repeat."""
_COMMITS_PER_WINDOW: Final = 4
_WEIGHT: Final = 0.25
"""The weight of the latest commit in the window, so that one slow commit changes little."""
_VERY_LONG: Final = 4
"""A job that takes this many windows is long by itself, and was not only delayed by a busy machine."""


class Batching:
    """The size and the window of one slot's batches.

    Parameters
    ----------
    lease : float
        The seconds for which a claim is valid. Nothing renews the lease of a job before it starts.

    Attributes
    ----------
    size : int
        The number of jobs that the slot should hold after its next claim.
    window : float
        The seconds for which completions are gathered. A job that takes this long is *long*.
    hold : float
        The seconds for which a claimed job may wait for its start.
    """

    def __init__(self, lease: float) -> None:
        self.size = 1
        self.window = SHORTEST_WINDOW
        self.hold = min(LONGEST_HOLD, lease / 4)
        self._longest_window = min(LONGEST_WINDOW, lease / 16)
        self._durations: list[float] = []
        self._follows_short_job = False

    def note_commit(self, seconds: float) -> None:
        """Adapt the window to a commit that took `seconds`."""
        wanted = min(_COMMITS_PER_WINDOW * seconds, self._longest_window)
        window = self.window + _WEIGHT * (wanted - self.window)
        self.window = max(SHORTEST_WINDOW, window)

    def note_job(self, seconds: float) -> None:
        """Record that a job took `seconds`."""
        self._durations.append(seconds)

    def resize(self) -> None:
        """Choose the size at which every job starts within the window, from the jobs since the last call.

        A busy machine delays a few jobs by much, so the median job counts, and the size at most halves. It at
        most doubles, because little is known about the next jobs. A single short job, such as one that fails
        at once, starts no batch.
        """
        durations, self._durations = self._durations, []
        latest = durations[-1]
        if latest >= _VERY_LONG * self.window:
            self.size = 1
        elif latest >= self.window:
            self.size = max(1, self.size // 2)
        elif self.size > 1 or self._follows_short_job:
            median = sorted(durations)[len(durations) // 2]
            fitting = math.ceil(self.window / median) if median else MOST_TOGETHER
            self.size = min(max(fitting, self.size // 2), 2 * self.size, MOST_TOGETHER)
        self._follows_short_job = latest < self.window
