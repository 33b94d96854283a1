"""The curves of a plot: their points, and the colour and dashes of their lines."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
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
    """One line of a plot.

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


def stroke(style: int) -> str:
    """Return the SVG attributes of a line style."""
    dashes = _DASHES[style % STYLES // len(COLOURS)]
    return f"stroke='{COLOURS[style % len(COLOURS)]}'" + (f" stroke-dasharray='{dashes}'" if dashes else "")


def points_of(metric: Metric, most: int) -> list[Point]:
    """Return up to `most` points of a metric, with its spikes. A value that cannot be drawn becomes nan."""
    points = zip(*thinned(metric.places, metric.points, most), strict=True)
    return [(x, y if abs(y) < LARGEST else math.nan) for x, y in points if abs(x) < LARGEST]


def finite(points: Sequence[Point]) -> list[Point]:
    """Return the points that are not nan."""
    return [point for point in points if not math.isnan(point[1])]
