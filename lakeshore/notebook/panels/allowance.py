"""Limit the CPU time of the panels while another thread of the kernel computes.

Such a thread, whether it runs a job or a cell, stands still for as long as the panels hold the GIL. In a
kernel that only waits, they take nothing from anybody, and are updated at every tick.
"""

from __future__ import annotations

from typing import Final, NamedTuple

SHARE: Final = 0.005
"""The share of the elapsed time that the panels may use."""
SAVED_SECONDS: Final = 0.008
"""The most CPU time that they can save up, and that a new panel starts with. It pays for a few updates."""
LONGEST_SECONDS: Final = 0.45
"""The panels are updated at the first tick that comes this long after the last update, whatever it costs."""
_COMPUTING: Final = 0.25
"""The other threads are computing if they use this share of a core."""
_STEADY: Final = 0.75
"""If their load falls below this part of its previous value, a job may have ended, which must be shown."""


class Clocks(NamedTuple):
    """The elapsed time, and the CPU time of the UI thread and of the whole process, in seconds."""

    now: float
    thread: float
    process: float


class Allowance:
    """Decides at each tick whether the panels are updated.

    Attributes
    ----------
    is_spent : bool
        Whether the panels have used more than their share while another thread computes.
    """

    is_spent = False

    def __init__(self, clocks: Clocks) -> None:
        self._before = clocks
        self._updated_at = clocks.now
        self._left = SAVED_SECONDS
        self._load = 0.0

    def renew(self) -> None:
        """Allow the next few updates, because the user has opened a panel or has clicked."""
        self._left = SAVED_SECONDS
        self.is_spent = False

    def allows(self, clocks: Clocks) -> bool:
        """Return whether to update the panels now. What the UI thread has used since the last call counts."""
        before, self._before = self._before, clocks
        elapsed = clocks.now - before.now
        used = clocks.thread - before.thread
        load = (clocks.process - before.process - used) / elapsed if elapsed > 0 else 0.0
        is_computing = load >= max(_COMPUTING, _STEADY * self._load)
        self._load = load
        left = self._left + SHARE * elapsed - used
        # A debt is limited, so that the panels are quick again soon after a flood of values.
        self._left = min(max(left, -SHARE * LONGEST_SECONDS), SAVED_SECONDS)
        self.is_spent = is_computing and self._left < 0
        if self.is_spent and clocks.now < self._updated_at + LONGEST_SECONDS:
            return False
        self._updated_at = clocks.now
        return True
