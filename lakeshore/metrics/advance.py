"""Combines a job's progress bars and printed counters into one progress, and gives values their steps."""

from __future__ import annotations

import math
import time
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, NamedTuple

from lakeshore.metrics.bars import Bar
from lakeshore.metrics.numbers import EPOCHS, Progress

_LEAST_SECONDS: Final = 1.0
"""How long a counter must have been watched before its speed is used for an estimate."""
_NOTE_CHARACTERS: Final = 120
_MOST_KEYS: Final = 256
_PLATEAU_STEPS: Final = 2
"""A bar that ends without a change gets last points only if it has advanced by more than this."""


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


class _Shown(NamedTuple):
    """The latest value of a key in a bar, as text, and its x value."""

    text: str
    place: float


@dataclass(slots=True)
class Loop:
    """The successive bars of one loop, such as one bar for each epoch.

    Attributes
    ----------
    offset, done : float
        The steps of the earlier bars, and of the current one.
    reached : float
        The highest step of the current bar that was drawn or got a point.
    number : float or None
        The epoch or the round in the description of the current bar.
    has_values : bool
        Whether the bar had any metrics when it was last drawn.
    first_keys : frozenset of str
        The keys of the first postfix, which get a point whenever any value changes. A later key, such as a
        validation loss, is usually set less often, so it gets a point only when it changes itself.
    shown : dict
        The latest value of each key.
    """

    offset: float = 0.0
    done: float = 0.0
    reached: float = 0.0
    number: float | None = None
    has_values: bool = False
    first_keys: frozenset[str] = frozenset()
    shown: dict[str, _Shown] = field(default_factory=dict)

    def to_stored(self) -> dict[str, Any]:
        """Return the fields as plain values."""
        stored = asdict(self)
        stored["first_keys"] = list(self.first_keys)
        stored["shown"] = {key: list(shown) for key, shown in self.shown.items()}
        return stored

    @classmethod
    def from_stored(cls, stored: dict[str, Any]) -> Loop:
        """Reverse `to_stored`."""
        loop = cls(**stored)
        loop.first_keys = frozenset(stored["first_keys"])
        loop.shown = {key: _Shown(*shown) for key, shown in stored["shown"].items()}
        return loop

    def advance_to(self, bar: Bar, *, has_values: bool, number: float | None) -> None:
        """Take the next state of the current bar, or the first state of the next bar."""
        is_blank = not bar.done and not has_values
        is_renumbered = number != self.number and self.done == bar.total
        self.number = number
        if bar.done < self.done or (is_blank and self.has_values) or is_renumbered:
            # The last steps of a bar that is erased are never drawn, so one that got halfway counts in full.
            if bar.total is not None and bar.total <= 2 * self.reached:
                self.offset += bar.total
            else:
                self.offset += self.reached
            self.reached = 0.0
        self.done = bar.done
        self.has_values = has_values
        self.reached = max(self.reached, bar.done)

    def new_points(self, bar: Bar, values: dict[str, str]) -> dict[str, _Shown]:
        """Return the values that get a point. A postfix stays until it is set again, so most do not."""
        self.first_keys = self.first_keys or frozenset(values)
        changed = {
            key for key, text in values.items() if key not in self.shown or self.shown[key].text != text
        }
        is_end = bar.total is not None and bar.done >= bar.total
        if not (changed or is_end) or len(self.shown) >= _MOST_KEYS:
            return {}
        least_gap = 0 if changed else _PLATEAU_STEPS
        last_step = max(bar.done, bar.total or math.inf)
        points = {}
        for key, text in values.items():
            previous = self.shown[key].place if key in self.shown else -1.0
            # In a fast loop, tqdm's count lags behind the postfix.
            step = min(max(bar.done, previous - self.offset + 1), last_step)
            place = self.offset + step
            if key in changed or (key in self.first_keys and place - previous > least_gap):
                points[key] = self.shown[key] = _Shown(text, place)
                self.reached = max(self.reached, step)
        return points
