"""`Budget`: decide for how long a cell may wait while the cells before it are saved."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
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
_IDLE_SECONDS: Final = 0.25
"""The time without a request after which a save starts."""
_EARLY_SECONDS: Final = 0.02
"""The same for a short save after a cell, which is then complete before a person sends the next one."""
_WAIT_SECONDS: Final = 1.0
"""How long a request waits for a save, without which the next cell could not be undone."""
_MOST_VAIN_WAITS: Final = 3
"""After this many saves in a row that were not complete after such a wait, no request waits any more."""


def chosen_interval() -> float | None:
    """Return LAKESHORE_SNAPSHOT_EVERY, which a cell may set. An invalid value must not fail a cell."""
    with tolerating("read LAKESHORE_SNAPSHOT_EVERY"):
        return settings.snapshot_every()
    return None


def keeps_history() -> bool:
    """Return whether the user wants cells to be undoable. If so, those of a shell wait for any save."""
    with contextlib.suppress(ValueError):  # the cell reports an invalid value
        return settings.history_bytes() > 0
    return True


class Budget:
    """Saves before cells may take `SHARE` of the time of all cells, unless the user has set an interval.

    Apart from that, a person's request waits briefly for a save, and so does the last of the queued cells.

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
        self._has_waited = False  # for the latest save, since the last cell
        self._n_vain_waits = 0

    def note_cell(self, seconds: float) -> None:
        """Count a cell that has just ended."""
        self._credit += SHARE * seconds
        self._unsaved += seconds
        self._ended_at = time.monotonic()
        self._has_waited = False

    def note_save(self, seconds: float, *, is_complete: bool, has_delayed: bool) -> None:
        """Count a save, which may have delayed a cell."""
        self.expected = seconds if is_complete else max(self.expected, 2 * seconds)
        if is_complete:
            self._unsaved = 0.0
        self._n_vain_waits = 0 if is_complete else self._n_vain_waits + self._has_waited
        if has_delayed and not self._has_waited:
            self._credit -= seconds

    def _is_just_after_cell(self) -> bool:
        return time.monotonic() <= self._ended_at + _AUTOMATIC_SECONDS

    def idle_seconds(self) -> float:
        """Return how long the kernel must now be idle before a save starts."""
        is_early = self._is_just_after_cell() and self.expected < _IDLE_SECONDS
        return _EARLY_SECONDS if is_early else _IDLE_SECONDS

    def idle_patience(self, is_wanted: Callable[[], bool]) -> Callable[[], bool]:
        """Like `patience`, for an idle kernel. An early save gives way to a program's request at once."""
        is_over = self.patience(is_wanted)
        return lambda: is_wanted() if self._is_just_after_cell() else is_over()

    def patience(self, is_wanted: Callable[[], bool]) -> Callable[[], bool]:
        """Return what tells a save that starts now to give way. `is_wanted` tells that a request waits."""
        due_at = time.monotonic() + self.expected
        deadline = math.inf
        self._has_waited = False

        def is_over() -> bool:
            nonlocal deadline
            now = time.monotonic()
            if deadline == math.inf and is_wanted():
                # The margin is wide, because a save after a small change is much faster than the one before.
                self._has_waited = self._n_vain_waits < _MOST_VAIN_WAITS and due_at < now + 3 * _WAIT_SECONDS
                deadline = now + _WAIT_SECONDS * self._has_waited
            return now >= deadline

        return is_over

    def may_wait(self, *, was_queued: bool, is_last: bool) -> bool:
        """Return whether a cell that is about to start has the `patience` for a save."""
        is_from_person = is_last if was_queued else not self._is_just_after_cell()
        is_promising = self._n_vain_waits < _MOST_VAIN_WAITS and self.expected < 3 * _WAIT_SECONDS
        return is_from_person and is_promising and not self._has_waited

    def allowance(self, every: float | None, *, was_queued: bool, has_loop: bool) -> float:
        """Return the seconds that a save may take now, or 0 if it would probably not finish."""
        if every is not None and self._unsaved >= every:
            return math.inf
        is_automatic = was_queued or self._is_just_after_cell()
        seconds = self._credit + (_QUEUED_SECONDS if was_queued else _FIRST_SECONDS)
        if not ((has_loop and was_queued) or (is_automatic and self._unsaved > INTERVAL_SECONDS)):
            seconds /= 3  # the rest is kept for a cell that is more likely to be long
            if not (has_loop or was_queued):  # the user may just be looking at a value
                seconds = min(seconds, _UNNOTICED_SECONDS)
        return seconds if seconds > self.expected else 0.0
