"""The curves of a plot: their points, and the colour and dashes of their lines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import gt
from typing import Final

from lakeshore.charts.axes import LARGEST
from lakeshore.metrics.numbers import Metric
from lakeshore.metrics.thinning import Group, Points, thinned

COLOURS: Final = ("#2a6fdb", "#c98500", "#009e81", "#9a4f96", "#6b6b2a")
"""Distinct with any colour blindness, and 3:1 in contrast on white and black. Red is kept for failure."""
_DASHES: Final = ("", "6 4", "1 4", "8 4 1 4")
STYLES: Final = len(COLOURS) * len(_DASHES)
"""The number of distinct line styles."""

Point = tuple[float, float]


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
