"""Combines a job's progress bars and printed counters into one progress, with the remaining time."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.numbers import EPOCHS, Progress

_LEAST_SECONDS: Final = 1.0
"""How long a counter must have been watched before its speed is used for an estimate."""
_NOTE_CHARACTERS: Final = 120


class Advance:
    """The captured progress of one job. While the number of epochs is known, a bar is a part of an epoch.

    Attributes
    ----------
    has_news : bool
        Whether the progress has changed since the last `take`.
    """

    def __init__(self) -> None:
        self.has_news = False
        self._progress: Progress | None = None
        self._changed_at = 0.0
        self._first: tuple[float, float] | None = None  # the time and `done` of this count's first progress
        self._epochs: float | None = None
        self._epoch = self._finished = 0.0
        self._starts_at_zero = False
        self._bar_done, self._is_bar_over = 0.0, False

    def epoch(self, number: float, total: float | None, *, is_finished: bool) -> None:
        """Take an epoch's counter, which may count from 0 or from 1."""
        if self._epochs is None and not total and number == self._epoch != 0:
            return
        if number < self._epoch or (total and self._epochs and not self._epochs - 1 <= total <= self._epochs):
            self._epochs, self._starts_at_zero = None, False  # another training has begun
        self._epoch = number
        self._starts_at_zero |= number == 0
        finished = number - (not self._starts_at_zero) + is_finished
        if total and self._epochs is None:
            self._epochs, self._progress = total, None
        if self._epochs is not None:
            self._finished, self._is_bar_over = finished, is_finished and self._bar_done > 0
            self._epochs = max(self._epochs, number + self._starts_at_zero)
            self._within_epoch(0.0)

    def bar(self, bar: Bar) -> None:
        """Take the outermost bar, or a counter of steps."""
        # The last update of an epoch's bar may be read after the line that ends the epoch.
        self._is_bar_over, self._bar_done = self._is_bar_over and bar.done >= self._bar_done, bar.done
        if self._epochs is not None and self._finished < self._epochs and self._progress is not None:
            self._within_epoch(min(1.0, bar.done / bar.total) if bar.total and not self._is_bar_over else 0.0)
        else:
            self._set(
                Progress(bar.done, bar.total, bar.description[:_NOTE_CHARACTERS] or None, bar.left, True)
            )

    def forget(self) -> None:
        """Drop the progress, for example when a notebook starts its next cell."""
        self._progress = self._epochs = None

    def _within_epoch(self, fraction: float) -> None:
        before = 0.0 if self._progress is None else self._progress.done  # a validation bar starts at 0 again
        done = max(before, int((self._finished + fraction) * 100) / 100)
        self._set(Progress(done, self._epochs, EPOCHS, None, True))
        if self._epochs is not None and done >= self._epochs:
            self._epochs = None

    def _set(self, progress: Progress) -> None:
        before = self._progress
        if before is None or before.total != progress.total or before.done > progress.done:
            self._first = None
        elif (before.done, before.note) == (progress.done, progress.note):
            return
        self._changed_at = time.monotonic()
        self._first = self._first or (self._changed_at, progress.done)
        self._progress, self.has_news = progress, True

    def take(self) -> Progress | None:
        """Return the current progress. A finished bar says nothing about the rest, so it gives None."""
        self.has_news = False
        progress = self._progress
        if progress is None or self._first is None or (progress.total and progress.done >= progress.total):
            return None
        left, (began_at, first) = progress.left, self._first
        seconds = self._changed_at - began_at
        if left is None and progress.total and progress.done > first and seconds >= _LEAST_SECONDS:
            left = seconds / (progress.done - first) * (progress.total - progress.done)
        if left is not None:
            left -= time.monotonic() - self._changed_at
        return Progress(
            progress.done, progress.total, progress.note, left if left and left > 0 else None, True
        )
