"""`Budget`: decide for how long a cell may wait while the cells before it are saved."""

from __future__ import annotations

import math
import time
from typing import Final

from lakeshore import settings
from lakeshore.base.patching import tolerating
from lakeshore.cells.resume.pace import INTERVAL_SECONDS, SHARE

_QUEUED_SECONDS: Final = 1.0
"""An advance on the share of a kernel that has just started, for cells that are waiting anyway."""
_FIRST_SECONDS: Final = 0.1
"""The advance for other cells."""
_UNNOTICED_SECONDS: Final = 0.02
_AUTOMATIC_SECONDS: Final = 0.1
"""A cell that follows another one within this time was not sent by a person."""


def chosen_interval() -> float | None:
    """Return LAKESHORE_SNAPSHOT_EVERY, which a cell may set. An invalid value must not fail a cell."""
    with tolerating("read LAKESHORE_SNAPSHOT_EVERY"):
        return settings.snapshot_every()
    return None


class Budget:
    """Saves before cells may take `SHARE` of the time of all cells, unless the user has set an interval.

    Attributes
    ----------
    expected : float
        The seconds that the next save will probably take.
    """

    def __init__(self) -> None:
        self.expected = 0.0
        self._credit = 0.0
        self._unsaved = 0.0
        self._ended_at = -math.inf

    def note_cell(self, seconds: float) -> None:
        """Count a cell that has just ended."""
        self._credit += SHARE * seconds
        self._unsaved += seconds
        self._ended_at = time.monotonic()

    def note_save(self, seconds: float, *, is_complete: bool, has_delayed: bool) -> None:
        """Count a save, which may have delayed a cell."""
        self.expected = seconds if is_complete else max(self.expected, 2 * seconds)
        if is_complete:
            self._unsaved = 0.0
        if has_delayed:
            self._credit -= seconds

    def allowance(self, every: float | None, *, was_queued: bool, has_loop: bool) -> float:
        """Return the seconds that a save may take now, or 0 if it would probably not finish."""
        if every is not None and self._unsaved >= every:
            return math.inf
        is_automatic = was_queued or time.monotonic() < self._ended_at + _AUTOMATIC_SECONDS
        seconds = self._credit + (_QUEUED_SECONDS if was_queued else _FIRST_SECONDS)
        if not ((has_loop and was_queued) or (is_automatic and self._unsaved > INTERVAL_SECONDS)):
            seconds /= 3  # the rest is kept for a cell that is more likely to be long
            if not (has_loop or was_queued):  # the user may just be looking at a value
                seconds = min(seconds, _UNNOTICED_SECONDS)
        return seconds if seconds > self.expected else 0.0
