"""Combines a job's progress bars and printed counters into one progress, with the remaining time."""

from __future__ import annotations

import time
from dataclasses import asdict, replace
from typing import Any, Final, TypedDict

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.numbers import EPOCHS, Progress

_LEAST_SECONDS: Final = 1.0
"""How long a counter must have been watched before its speed is used for an estimate."""
_NOTE_CHARACTERS: Final = 120


class AdvanceState(TypedDict):
    """The attributes of an `Advance` that do not depend on the clock."""

    progress: dict[str, Any] | None
    epochs: float | None
    epoch: float
    finished: float
    starts_at_zero: bool
    bar_done: float
    is_bar_over: bool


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
        self._bar_done = 0.0
        self._is_bar_over = False

    def state(self) -> AdvanceState:
        """Return what `restore` needs."""
        return AdvanceState(
            progress=None if self._progress is None else asdict(self._progress),
            epochs=self._epochs,
            epoch=self._epoch,
            finished=self._finished,
            starts_at_zero=self._starts_at_zero,
            bar_done=self._bar_done,
            is_bar_over=self._is_bar_over,
        )

    def restore(self, state: AdvanceState) -> None:
        """Continue from the `state` of an earlier attempt. The speed is measured anew."""
        self._epochs = state["epochs"]
        self._epoch = state["epoch"]
        self._finished = state["finished"]
        self._starts_at_zero = state["starts_at_zero"]
        self._bar_done = state["bar_done"]
        self._is_bar_over = state["is_bar_over"]
        if state["progress"] is not None:
            self._set(Progress(**state["progress"]))

    def epoch(self, number: float, total: float | None, *, is_finished: bool) -> None:
        """Take an epoch's counter, which may count from 0 or from 1."""
        if self._epochs is None and not total and number == self._epoch != 0:
            return  # the same epoch again, and there is no total to show
        if number < self._epoch or self._is_other_total(total):  # another training has begun
            self._epochs = None
            self._starts_at_zero = False
        self._epoch = number
        if number == 0:
            self._starts_at_zero = True
        if total and self._epochs is None:
            self._epochs = total
            self._progress = None
        if self._epochs is None:
            return
        begun = number + 1 if self._starts_at_zero else number
        self._finished = begun if is_finished else begun - 1
        self._is_bar_over = is_finished and self._bar_done > 0
        self._epochs = max(self._epochs, begun)  # "Epoch 0/9" may mean ten epochs
        self._within_epoch(0.0)

    def _is_other_total(self, total: float | None) -> bool:
        if not total or not self._epochs:
            return False
        return not self._epochs - 1 <= total <= self._epochs  # `epoch` may have added one

    def bar(self, bar: Bar) -> None:
        """Take the outermost bar, or a counter of steps."""
        # The last update of an epoch's bar may be read after the line that ends the epoch.
        self._is_bar_over = self._is_bar_over and bar.done >= self._bar_done
        self._bar_done = bar.done
        is_in_epoch = self._epochs is not None and self._finished < self._epochs
        if not is_in_epoch or self._progress is None:
            note = bar.description[:_NOTE_CHARACTERS] or None
            self._set(Progress(bar.done, bar.total, note, bar.left, is_captured=True))
        elif bar.total and not self._is_bar_over:
            self._within_epoch(min(1.0, bar.done / bar.total))
        else:
            self._within_epoch(0.0)

    def forget(self) -> None:
        """Drop the progress, for example when a notebook starts its next cell."""
        self._progress = self._epochs = None

    def _within_epoch(self, fraction: float) -> None:
        before = 0.0 if self._progress is None else self._progress.done  # a validation bar starts at 0 again
        rounded = int((self._finished + fraction) * 100) / 100  # so that not every step is news
        done = max(before, rounded)
        self._set(Progress(done, self._epochs, EPOCHS, is_captured=True))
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
        self._progress = progress
        self.has_news = True

    def take(self) -> Progress | None:
        """Return the current progress. A finished bar says nothing about the rest, so it gives None."""
        self.has_news = False
        progress = self._progress
        if progress is None or self._first is None:
            return None
        if progress.total and progress.done >= progress.total:
            return None
        left = progress.left
        began_at, first_done = self._first
        seconds = self._changed_at - began_at
        if left is None and progress.total and progress.done > first_done and seconds >= _LEAST_SECONDS:
            seconds_per_unit = seconds / (progress.done - first_done)
            left = seconds_per_unit * (progress.total - progress.done)
        if left is not None:
            left -= time.monotonic() - self._changed_at
            if left <= 0:  # the estimate has been overtaken
                left = None
        return replace(progress, left=left)
