"""Values on hover, without a script: empty strips over a plot, whose attribute the stylesheet displays."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from html import escape
from itertools import pairwise
from typing import Final

from lakeshore.charts.axes import Axis
from lakeshore.charts.lines import Point, finite
from lakeshore.charts.numbers import number

MOST_STRIPS: Final = 40
MOST_ROWS: Final = 5
"""The number of lines whose values are listed. A plot with more lines also has half as many strips."""


def strips_html(lines: Sequence[tuple[str, Sequence[Point]]], x: Axis, x_name: str, *, goal: int) -> str:
    """Return evenly spaced strips, of which the first and the last are centred on the ends of the axis.

    Each strip lists the labelled lines at one position. If there are too many, it lists the best by `goal`.
    """
    lines = [(label, sorted(finite(points))) for label, points in lines]
    places = sorted({place for _, points in lines for place, _ in points})
    most = MOST_STRIPS if len(lines) <= MOST_ROWS else MOST_STRIPS // 2
    gap = min((after - before for before, after in pairwise(places)), default=x.high - x.low)
    intervals = max(1, round(min(most - 1, (x.high - x.low) / gap)))
    half = (x.high - x.low) / intervals / 2
    longest = sorted((points for _, points in lines), key=len, reverse=True)
    strips = []
    for n in range(intervals + 1):
        centre = x.low + 2 * half * n
        found = (_outlier(points, centre - half, centre + half) for points in longest)
        place = next((each for each in found if each is not None), None)
        if place is None:
            place = _nearest([(each, 0.0) for each in places], centre)[0]
        text = "\n".join([f"{x_name} {_place(place)}", *_rows(lines, place, goal)])
        # Later strips show their values on the left.
        half_way = ' class="lk-half"' if n == intervals // 2 else ""
        strips.append(f'<i{half_way} data-values="{escape(text)}"></i>')
    return "".join(strips)


def _outlier(points: Sequence[Point], start: float, end: float) -> float | None:
    """Return the position in a range whose value differs most from those around it, such as a spike."""
    first, last = bisect_left(points, (start,)), bisect_left(points, (end,))
    if first == last:
        return None
    around = sorted(value for _, value in points[max(0, first - 1) : last + 1])
    median = around[len(around) // 2]
    return max(points[first:last], key=lambda point: abs(point[1] - median))[0]


def _nearest(points: Sequence[Point], place: float) -> Point:
    at = bisect_left(points, (place,))
    return min(points[max(0, at - 1) : at + 1], key=lambda point: abs(point[0] - place))


def _rows(lines: Sequence[tuple[str, Sequence[Point]]], place: float, goal: int) -> list[str]:
    """Return the value of each line that spans a position. A value from a nearby position says so."""
    rows = [(label, *_nearest(line, place)) for label, line in lines if line[0][0] <= place <= line[-1][0]]
    if len(lines) > MOST_ROWS:
        rows.sort(key=lambda row: row[2], reverse=goal >= 0)
    texts = [
        f"{label}: {number(value)}" + ("" if at == place else f" at {_place(at)}")
        for label, at, value in rows[:MOST_ROWS]
    ]
    return texts + ([f"and {len(rows) - MOST_ROWS} more"] if len(rows) > MOST_ROWS else [])


def _place(place: float) -> str:
    return f"{int(place):,}" if place == int(place) and abs(place) < 1e15 else number(place)
