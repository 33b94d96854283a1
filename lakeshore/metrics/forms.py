"""Notices from the structure of the output, whatever its words, that one name is used for several things."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

from lakeshore.metrics.layout import Layout, Pair
from lakeshore.metrics.names import is_score
from lakeshore.metrics.numbers import LONGEST_KEY

CHECKED_COUNTS: Final = frozenset({6, 12, 24, 48})
"""The lengths at which a curve is passed to `alternates`."""
_LEAST_ZIGZAG: Final = 12
"""This many random values go up and down in turns about once in 100 cases."""
_LONGEST_TURN: Final = 6
_LEAST_TURNS: Final = 3
_CONTRAST: Final = 24
"""Divided by the number of turns: how much closer values must be within a level than between levels."""
_LEAST_CONTRAST: Final = 3
_MOST_RIVALS: Final = 3
_MOST_KEYS: Final = 256


class Forms:
    """Gives a curve of its own to a form of line that has a second value for a step of a curve.

    Attributes
    ----------
    latest : dict of str to str
        The form of the line that gave each curve its latest value.
    mixed : set of str
        The keys whose values alternate. They get no curve.
    """

    def __init__(self) -> None:
        self.latest: dict[str, str] = {}
        self.mixed: set[str] = set()
        self._rivals: dict[str, list[str]] = {}

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        rivals = {key: list(forms) for key, forms in self._rivals.items()}
        return {"latest": dict(self.latest), "mixed": sorted(self.mixed), "rivals": rivals}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the `state` of an earlier attempt."""
        self.latest = state["latest"]
        self.mixed = set(state["mixed"])
        self._rivals = state["rivals"]

    def rename(self, key: str, new: str) -> None:
        """Follow a curve to its new key."""
        if key in self.latest:
            self.latest[new] = self.latest.pop(key)
        if key in self._rivals:
            self._rivals[new] = self._rivals.pop(key)
        if key in self.mixed:
            self.mixed.remove(key)
            self.mixed.add(new)

    def promote(self, key: str, form: str) -> None:
        """Let a form that has had a curve of its own change places with the form that has had the key."""
        former = self.latest.get(key, "")
        self._rivals[key] = [former if rival == form else rival for rival in self._rivals[key]]
        self.latest[key] = form

    def key_of(self, key: str, form: str, *, is_step_taken: bool) -> str:
        """Return the key for a value in a line of some form, or nothing if too many forms share the key."""
        rivals = self._rivals.get(key, [])
        if form not in rivals:
            if not is_step_taken or self.latest.get(key, form) == form:
                if key in self.latest or len(self.latest) < _MOST_KEYS:
                    self.latest[key] = form
                return key
            if len(rivals) >= _MOST_RIVALS:
                return ""
            rivals = self._rivals[key] = [*rivals, form]
        suffix = f" (line={rivals.index(form) + 2})"
        return key[: LONGEST_KEY - len(suffix)] + suffix


def form_of(counters: Layout, pairs: Sequence[Pair]) -> str:
    """Return the counters and the scores of a line. Its other words may vary, like the unit of a time."""
    epoch = "epoch" if counters.epoch >= 0 else ""
    scores = [pair.key for pair in pairs if is_score(pair.key)]
    return " ".join([epoch, counters.axis, *scores])


def alternates(values: Sequence[float]) -> bool:
    """Return whether values zigzag, or go through a few levels in turns, as if from several curves."""
    if len(set(values)) <= 2:  # such as wins and losses, which often alternate by chance
        return False
    changes = [after - before for before, after in pairwise(values)]
    if len(values) >= _LEAST_ZIGZAG and all(first * second < 0 for first, second in pairwise(changes)):
        return True
    for period in range(2, min(_LONGEST_TURN, len(values) // _LEAST_TURNS) + 1):
        recent = values[-max(len(values) // 2, _LEAST_TURNS * period) :]
        contrast = max(_LEAST_CONTRAST, _CONTRAST * period / len(recent))
        if contrast * _mean_change(recent, period) < _mean_change(recent, 1):
            return True
    return False


def _mean_change(values: Sequence[float], lag: int) -> float:
    changes = [abs(after - before) for before, after in zip(values, values[lag:], strict=False)]
    return sum(changes) / len(changes)
