"""Gives the values in the postfixes of successive tqdm bars their steps."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.metrics.bars import Bar

_MOST_KEYS: Final = 256
_PLATEAU_STEPS: Final = 2
"""A bar that ends without a change gets last points only if it has advanced by more than this."""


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
