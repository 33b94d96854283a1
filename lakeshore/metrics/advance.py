"""Combines a job's progress bars and printed counters into one progress, with the remaining time."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.numbers import EPOCHS, Progress

_LEAST_SECONDS: Final = 1.0
"""How long a counter must have been watched before its speed is used for an estimate."""
_NOTE_CHARACTERS: Final = 120


@dataclass(slots=True)
class _Counts:
    """What an `Advance` knows that does not depend on the clock. Snapshots store these fields by name."""

    progress: Progress | None = None
    epochs: float | None = None
    epoch: float = 0.0
    finished: float = 0.0
    starts_at_zero: bool = False
    bar_done: float = 0.0
    is_bar_over: bool = False


class Advance:
    """The captured progress of one job. While the number of epochs is known, a bar is a part of an epoch.

    Attributes
    ----------
    has_news : bool
        Whether the progress has changed since the last `take`.
    """

    def __init__(self) -> None:
        self.has_news = False
        self._counts = _Counts()
        self._changed_at = 0.0
        self._first: tuple[float, float] | None = None  # the time and `done` of this count's first progress

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        return asdict(self._counts)

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the `state` of an earlier attempt. The speed is measured anew."""
        self._counts = replace(_Counts(**state), progress=None)
        if state["progress"] is not None:
            self._set(Progress(**state["progress"]))

    def epoch(self, number: float, total: float | None, *, is_finished: bool) -> None:
        """Take an epoch's counter, which may count from 0 or from 1."""
        if self._counts.epochs is None and not total and number == self._counts.epoch != 0:
            return  # the same epoch again, and there is no total to show
        if number < self._counts.epoch or self._is_other_total(total):  # another training has begun
            self._counts.epochs = None
            self._counts.starts_at_zero = False
        self._counts.epoch = number
        if number == 0:
            self._counts.starts_at_zero = True
        if total and self._counts.epochs is None:
            self._counts.epochs = total
            self._counts.progress = None
        if self._counts.epochs is None:
            return
        begun = number + 1 if self._counts.starts_at_zero else number
        self._counts.finished = begun if is_finished else begun - 1
        self._counts.is_bar_over = is_finished and self._counts.bar_done > 0
        self._counts.epochs = max(self._counts.epochs, begun)  # "Epoch 0/9" may mean ten epochs
        self._within_epoch(0.0)

    def _is_other_total(self, total: float | None) -> bool:
        if not total or not self._counts.epochs:
            return False
        return not self._counts.epochs - 1 <= total <= self._counts.epochs  # `epoch` may have added one

    def bar(self, bar: Bar) -> None:
        """Take the outermost bar, or a counter of steps."""
        # The last update of an epoch's bar may be read after the line that ends the epoch.
        self._counts.is_bar_over = self._counts.is_bar_over and bar.done >= self._counts.bar_done
        self._counts.bar_done = bar.done
        is_in_epoch = self._counts.epochs is not None and self._counts.finished < self._counts.epochs
        if not is_in_epoch or self._counts.progress is None:
            note = bar.description[:_NOTE_CHARACTERS] or None
            self._set(Progress(bar.done, bar.total, note, bar.left, is_captured=True))
        elif bar.total and not self._counts.is_bar_over:
            self._within_epoch(min(1.0, bar.done / bar.total))
        else:
            self._within_epoch(0.0)

    def forget(self) -> None:
        """Drop the progress, for example when a notebook starts its next cell."""
        self._counts.progress = self._counts.epochs = None

    def _within_epoch(self, fraction: float) -> None:
        progress = self._counts.progress
        before = 0.0 if progress is None else progress.done  # a validation bar starts at 0 again
        rounded = int((self._counts.finished + fraction) * 100) / 100  # so that not every step is news
        done = max(before, rounded)
        self._set(Progress(done, self._counts.epochs, EPOCHS, is_captured=True))
        if self._counts.epochs is not None and done >= self._counts.epochs:
            self._counts.epochs = None

    def _set(self, progress: Progress) -> None:
        before = self._counts.progress
        if before is None or before.total != progress.total or before.done > progress.done:
            self._first = None
        elif (before.done, before.note) == (progress.done, progress.note):
            return
        self._changed_at = time.monotonic()
        self._first = self._first or (self._changed_at, progress.done)
        self._counts.progress = progress
        self.has_news = True

    def take(self) -> Progress | None:
        """Return the current progress. A finished bar says nothing about the rest, so it gives None."""
        self.has_news = False
        progress = self._counts.progress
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
