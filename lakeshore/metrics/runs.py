"""Tells from the printed epochs and settings when one training ends and the next one begins."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any, Final

from lakeshore.metrics.curves import Curves

_MOST_LABELS: Final = 64
_MOST_KEYS: Final = 256
_MOST_BARS: Final = 4


class Change(Enum):
    """Whether an epoch begins the first training, a later one, or neither."""

    FIRST = auto()
    OTHER = auto()
    RESTART = auto()


class Runs:
    """Passes the changes of the epoch to the curves, and decides which settings name a run."""

    def __init__(self, curves: Curves) -> None:
        self._curves = curves
        self._epochs: dict[str, list[float]] = {}  # the lowest and the latest of each source
        self._trained = 0.0  # the epoch of the latest line that also had a step and values
        self._labels: list[str] = []
        self._place = [0.0, 0.0]  # the epoch and the step of the latest line with settings
        self._is_scheduled = False
        self._bars: dict[str, list[str]] = {}  # the kinds of bar that have shown each key

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        return {
            "epochs": dict(self._epochs),
            "trained": self._trained,
            "labels": list(self._labels),
            "place": self._place,
            "is_scheduled": self._is_scheduled,
            "bars": {key: list(kinds) for key, kinds in self._bars.items()},
            "breaks": dict(self._curves.breaks),
            "long_counters": sorted(self._curves.long_counters),
            "forms": self._curves.forms.state(),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from the `state` of an earlier attempt."""
        self._epochs = state["epochs"]
        self._trained = state["trained"]
        self._labels = state["labels"]
        self._place = state["place"]
        self._is_scheduled = state["is_scheduled"]
        self._bars = state["bars"]
        self._curves.breaks = state["breaks"]
        self._curves.long_counters = set(state["long_counters"])
        self._curves.forms.restore(state["forms"])

    def epoch(self, source: str, epoch: float) -> Change:
        """Take an epoch. Streams and bars are separate sources, because they may count differently."""
        known = self._epochs.get(source)
        if known is not None and epoch == known[1]:
            return Change.OTHER
        lowest = epoch if known is None else min(epoch, known[0])
        self._epochs[source] = [lowest, epoch]
        if known is not None and epoch == lowest:  # other earlier epochs are mentioned in passing
            self._curves.begin_run()
            return Change.RESTART
        self._curves.begin_epoch()
        return Change.FIRST if known is None else Change.OTHER

    def epoch_of_step(self, source: str, epoch: float) -> None:
        """Take the epoch of a line with a step and values. If it goes back, it is not said in passing."""
        if epoch < self._trained and epoch != self._epochs[source][0]:  # `epoch` handles the lowest one
            self._curves.begin_run()
        self._trained = epoch

    def key_in_bar(self, key: str, kind: str, axis: str) -> str:
        """Return the key of a bar's value. Bars of different lengths may be about different data."""
        if len(self._bars) >= _MOST_KEYS:
            return key
        kinds = self._bars.setdefault(f"{axis} {key}", [])
        if kind not in kinds and len(kinds) < _MOST_BARS:
            kinds.append(kind)
        number = kinds.index(kind) + 1 if kind in kinds else _MOST_BARS
        return key if number == 1 else f"{key} (bar={number})"

    def label(self, settings: str, epoch: float, step: float) -> str:
        """Return the settings of a line if they name its run. Those that change during a run do not."""
        place = [epoch, step]
        if settings not in self._labels and len(self._labels) < _MOST_LABELS:
            self._is_scheduled |= len(self._labels) == 1 and place > self._place
            self._labels.append(settings)
        self._place = place
        return self._labels[0] if self._is_scheduled else settings
