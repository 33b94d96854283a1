"""The curves of a plot: their points, and the colour and dashes of their lines."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from operator import gt
from typing import Final

from lakeshore.charts.axes import LARGEST
from lakeshore.metrics.numbers import Metric
from lakeshore.metrics.thinning import thinned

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
    """The points of one run of a curve. `is_earlier` says that another run follows it."""

    curve: Curve
    label: str
    points: Sequence[Point]
    is_earlier: bool = False


def stroke(style: int) -> str:
    """Return the SVG attributes of a line style."""
    dashes = _DASHES[style % STYLES // len(COLOURS)]
    return f"stroke='{COLOURS[style % len(COLOURS)]}'" + (f" stroke-dasharray='{dashes}'" if dashes else "")


def points_of(metric: Metric, most: int) -> list[Point]:
    """Return up to `most` points of a metric, with its spikes. A value that cannot be drawn becomes nan."""
    points = zip(*thinned(metric.places, metric.points, most), strict=True)
    return [(x, y if abs(y) < LARGEST else math.nan) for x, y in points if abs(x) < LARGEST]


def runs_of(points: Sequence[Point]) -> list[list[Point]]:
    """Split a curve wherever x decreases, as when a loop over settings restarts the epochs.

    Runs without a finite point are left out.
    """
    runs: list[list[Point]] = []
    for point in points:
        if not runs or point[0] < runs[-1][-1][0]:
            runs.append([])
        runs[-1].append(point)
    return [run for run in runs if finite(run)]


def count_runs(metric: Metric) -> int:
    """Return how many runs a metric has."""
    return 1 + sum(map(gt, metric.places, metric.places[1:]))


def finite(points: Sequence[Point]) -> list[Point]:
    """Return the points that are not nan."""
    return [point for point in points if not math.isnan(point[1])]
