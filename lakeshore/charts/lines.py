"""The curves of a plot: their points, their axes, and the colour and dashes of their lines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from itertools import pairwise
from operator import gt
from typing import Final

from lakeshore.metrics.numbers import Group, Metric, Points, thinned

COLOURS: Final = ("#2a6fdb", "#c98500", "#009e81", "#9a4f96", "#6b6b2a")
"""Distinct with any colour blindness, and 3:1 in contrast on white and black. Red is kept for failure."""
_DASHES: Final = ("", "6 4", "1 4", "8 4 1 4")
STYLES: Final = len(COLOURS) * len(_DASHES)
"""The number of distinct line styles."""
Point = tuple[float, float]
LOG_RANGE: Final = 100.0
"""The smallest ratio of the highest to the lowest value for which a scale may be logarithmic."""
LARGEST: Final = 1e300
"""Values beyond this count as infinite, so that the difference of any two values is finite."""
_X_INTERVALS, _Y_INTERVALS = 6, 5
_SUFFIXES: Final = {3: "k", 6: "M", 9: "G"}


@dataclass(frozen=True, slots=True)
class Curve:
    """One metric in a plot. It has a line for each run: see `runs_of`.

    Attributes
    ----------
    label : str
        The name of the line in the legend and on hover.
    style : int
        Selects the colour and the dashes. Styles repeat after `STYLES`.
    is_strong : bool
        Whether the line is thicker and is drawn on top of the others.
    """

    metric: Metric
    label: str
    style: int = 0
    is_strong: bool = False


@dataclass(frozen=True, slots=True)
class Line:
    """The points of one run of a curve, and their groups by index. `is_earlier` says that a run follows."""

    curve: Curve
    label: str
    points: Sequence[Point]
    groups: Mapping[int, Group]
    is_earlier: bool = False


def stroke(style: int) -> str:
    """Return the SVG attributes of a line style."""
    dashes = _DASHES[style % STYLES // len(COLOURS)]
    return f"stroke='{COLOURS[style % len(COLOURS)]}'" + (f" stroke-dasharray='{dashes}'" if dashes else "")


def runs_of(metric: Metric, most: int) -> list[Points]:
    """Return up to `most` points of a metric, split wherever x decreases, as when the epochs start again.

    Runs without a finite point are left out.
    """
    curve = _drawable(thinned(metric.curve, most))
    restarts = [n for n, (before, after) in enumerate(pairwise(curve.places), 1) if after < before]
    runs = [curve.part(start, stop) for start, stop in pairwise([0, *restarts, len(curve.places)])]
    return [run for run in runs if not all(map(math.isnan, run.values))]


def _drawable(curve: Points) -> Points:
    """Leave out the places and the groups that cannot be drawn, and replace such values with nan."""
    places: list[float] = []
    values = []
    groups = {}
    for index, (place, value) in enumerate(zip(curve.places, curve.values, strict=True)):
        if abs(place) < LARGEST:
            group = curve.groups.get(index)
            if group is not None and abs(group.shift) + abs(group.mean) < LARGEST:
                groups[len(places)] = group
            places.append(place)
            values.append(value if abs(value) < LARGEST else math.nan)
    return Points(places, values, groups)


def count_runs(metric: Metric) -> int:
    """Return how many runs a metric has."""
    return 1 + sum(map(gt, metric.places, metric.places[1:]))


def finite(points: Sequence[Point]) -> list[Point]:
    """Return the points that are not nan."""
    return [point for point in points if not math.isnan(point[1])]


@dataclass(frozen=True, slots=True)
class Axis:
    """The range of an axis, and the value and label of each tick."""

    low: float
    high: float
    ticks: Sequence[tuple[float, str]]
    is_log: bool = False

    def fraction(self, value: float) -> float:
        """Return the position of a value, from 0 at `low` to 1 at `high`."""
        if self.is_log:
            return (math.log(value) - math.log(self.low)) / (math.log(self.high) - math.log(self.low))
        return (value - self.low) / (self.high - self.low)


def x_axis(low: float, high: float, *, is_whole: bool) -> Axis:
    """Return an axis that spans exactly the given range. `is_whole` forbids ticks between integers."""
    low, high = _widened(low, high, 1e-12)
    step = max(_step((high - low) / _X_INTERVALS), Decimal(is_whole))
    first, last = math.ceil(Decimal(repr(low)) / step), math.floor(Decimal(repr(high)) / step)
    return Axis(low, high, _ticks(first, last, step))


def y_axis(values: Sequence[float]) -> Axis:
    """Return an axis for the values. It is logarithmic if a linear one would flatten most of them."""
    values = sorted(values)
    low, high = values[0], values[-1]
    if low > 0 and high >= low * LOG_RANGE and values[len(values) // 2] < high / 10:
        first, last = math.ceil(math.log10(low)), math.floor(math.log10(high))
        stride = (last - first) // _Y_INTERVALS + 1
        powers = [Decimal(10) ** n for n in range(first, last + 1) if n % stride == 0]
        return Axis(low, high, [(float(power), _label(power, power, power)) for power in powers], True)
    low, high = _widened(low, high, 1e-7)
    step = _step((high - low) / _Y_INTERVALS)
    ticks = _ticks(math.floor(Decimal(repr(low)) / step), math.ceil(Decimal(repr(high)) / step), step)
    return Axis(ticks[0][0], ticks[-1][0], ticks)


def _widened(low: float, high: float, resolution: float) -> tuple[float, float]:
    """Return the range, or a wider one if its ends differ by less than this fraction."""
    size = max(abs(low), abs(high))
    if high - low > max(size * resolution, 1 / LARGEST):
        return low, high
    margin = size / 10 if size > 1 / LARGEST else 1.0
    return low - margin, high + margin


def _step(at_least: float) -> Decimal:
    """Round up to 1, 2 or 5 times a power of ten."""
    least = Decimal(f"{at_least:.6g}")
    power = Decimal(10) ** least.adjusted()
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= least)


def _ticks(first: int, last: int, step: Decimal) -> list[tuple[float, str]]:
    largest = max(abs(first), abs(last)) * step
    return [(float(n * step), _label(n * step, step, largest)) for n in range(first, last + 1)]


def _label(value: Decimal, step: Decimal, largest: Decimal) -> str:
    """Format a tick exactly, in the notation that suits the `largest` tick of its axis."""
    power = largest.adjusted()
    if not value:
        return "0"
    if not -3 <= power < 12:
        text = f"{value.normalize():e}".replace("e+", "e")
    elif power >= 4 and step.adjusted() >= power // 3 * 3 - 1:
        text = f"{value.scaleb(-(power // 3 * 3)).normalize():f}{_SUFFIXES[power // 3 * 3]}"
    else:
        text = f"{value:.{max(0, -step.adjusted())}f}"
    return text.replace("-", "\u2212")
