"""Plots as HTML: a legend, an image, values on hover, and the data for its controls.

The HTML has neither scripts nor style attributes, so it suits a strict content security policy. Without
`picture.STYLE`, the legend and the image remain.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from html import escape
from itertools import pairwise
from typing import Final

from lakeshore.base.own_code import read_text
from lakeshore.base.text import one_line
from lakeshore.charts.numbers import number
from lakeshore.charts.picture import (
    COLOURS,
    LEFTS,
    Axis,
    Curve,
    Line,
    Plot,
    Point,
    count_runs,
    finite,
    key_html,
    plot_image,
    runs_of,
    x_axis,
    y_axis,
)
from lakeshore.metrics.names import Goal, goal, quantity, ranked, split_of
from lakeshore.metrics.numbers import Metric, is_number

PLOTS_SHOWN: Final = 4
POINTS: Final = 600
"""The number of points that the lines of a plot share. Each line gets between `FEWEST_POINTS` and 200."""
FEWEST_POINTS: Final = 32
DIVERGED: Final = 1000.0
"""A line that rises to this multiple of the typical line's highest value leaves the plot."""
_LABEL: Final = 48
_COUNTED_RUNS: Final = 20
"""A downsampled curve may have lost some of its runs if it has more than this."""
MOST_STRIPS: Final = 40
MOST_ROWS: Final = 5
"""The number of lines whose values are listed. A plot with more lines also has half as many strips."""
TAG: Final = "lakeshore-plot-v2"
"""The name of the element. A page keeps the first definition that it meets, which may come from a notebook
of another release. Change the number whenever the data or the structure of the image changes."""
_DIGITS, _MOST_DIGITS = 4, 12


def has_curve(metric: Metric) -> bool:
    """Return whether a metric has a line to draw."""
    return _advances(zip(metric.places, metric.points, strict=False))


def _advances(points: Iterable[Point]) -> bool:
    """Return whether a finite value lies to the right of the one before it."""
    places = (place for place, value in points if math.isfinite(value))
    return any(before < after for before, after in pairwise(places))


def grouped(metrics: Mapping[str, Metric], first: str = "") -> list[list[Metric]]:
    """Return the metrics of each plot of a job. Training and validation metrics share a plot.

    The plot with the key `first` leads, followed by losses, scores, and the rest.
    """
    plottable = set(ranked(metrics))
    groups: dict[tuple[str, str], list[Metric]] = {}
    for key, metric in metrics.items():
        if key in plottable and metric.points:
            groups.setdefault((quantity(key), metric.axis), []).append(metric)
    plots = [
        sorted(group, key=lambda metric: split_of(metric.key))[start : start + len(COLOURS)]
        for group in groups.values()
        for start in range(0, len(group), len(COLOURS))
    ]
    plots = [plot for plot in plots if any(map(has_curve, plot))]
    plots.sort(key=lambda plot: (Goal.LOWER, Goal.HIGHER, Goal.UNKNOWN).index(goal(plot[0].key)))
    return sorted(plots, key=lambda plot: all(each.key != first for each in plot))


def metrics_html(metrics: Mapping[str, Metric], *, most: int = PLOTS_SHOWN) -> str:
    """Return up to `most` plots of one job's metrics, or an empty string. See `grouped`."""
    return groups_html(grouped(metrics)[:most])


def groups_html(groups: Sequence[Sequence[Metric]]) -> str:
    """Return a plot for each group of metrics. Validation data has the same colour in all of them."""
    plots = []
    for group in groups:
        splits = [split_of(metric.key) for metric in group]
        spare = (style for style in range(len(COLOURS)) if style not in splits)
        curves = [
            Curve(metric, metric.key, next(spare) if split in splits[:n] else split)
            for n, (metric, split) in enumerate(zip(group, splits, strict=True))
        ]
        plots.append(plot_html("", curves))
    return f'<div class="lk-plots">{"".join(plots)}</div>' if any(plots) else ""


def plot_html(
    title: str, curves: Sequence[Curve], *, legend: bool = True, better: Goal = Goal.UNKNOWN
) -> str:
    """Return one plot, or an empty string if no curve has a line to draw.

    Parameters
    ----------
    title : str
        The name of the metric, unless the labels of the curves name it.
    legend : bool
        Whether to list each curve with its newest value. A table with `key_html` can take that place.
    better : Goal
        Decides which lines are listed on hover if there are many.
    """
    most = max(FEWEST_POINTS, min(200, POINTS // max(1, len(curves))))
    lines = [line for curve in curves for line in _lines(curve, most)]
    if not any(_advances(line.points) for line in lines):
        return ""
    places = [place for line in lines for place, _ in line.points]
    is_whole = all(place == int(place) for place in places)
    values, is_cut = _values([finite(line.points) for line in lines])
    x = x_axis(min(places), max(places), is_whole=is_whole)
    x_names = dict.fromkeys(line.curve.metric.axis or "index" for line in lines)
    plot = Plot(lines, x, y_axis(values), one_line(" or ".join(x_names), _LABEL), is_whole, is_cut)
    title = one_line(title, _LABEL)
    labels = list(dict.fromkeys(one_line(line.curve.label, _LABEL) for line in lines))
    subject = title or " and ".join(labels)
    alt = f"{subject} by {plot.x_name}, from {number(min(values))} to {number(max(values))}"
    entries = [f"<b>{escape(title)}</b>"] if title else []
    entries += map(_entry, curves if legend else ())
    controls = controls_html(plot, key=f"{title or labels[0]} by {plot.x_name}", goal=better)
    strips = strips_html([(line.label, line.points) for line in lines], x, plot.x_name, goal=better)
    return (
        f'<div class="lk-plot"><div class="lk-legend">{" ".join(entries)}</div><div class="lk-area">'
        f'{plot_image(plot, alt)}<div class="lk-hover lk-left-{plot.left_margin()}">{strips}</div></div>'
        f"{controls}</div>"
    )


def _lines(curve: Curve, most: int) -> list[Line]:
    """Return a line for each run of a curve, with up to `most` points in all."""
    label = one_line(curve.label, _LABEL)
    runs = runs_of(curve.metric, most)
    # If some runs are not drawn, the numbers of the others are unknown.
    is_numbered = len(runs) > 1 and len(runs) == count_runs(curve.metric)
    lines = []
    for n, run in enumerate(runs, 1):
        points = list(zip(run.places, run.values, strict=True))
        name = f"{label}, run {n}" if is_numbered else label
        lines.append(Line(curve, name, points, run.groups, is_earlier=n < len(runs)))
    return lines


def _entry(curve: Curve) -> str:
    label, value = escape(one_line(curve.label, _LABEL)), curve.metric.value
    newest = f"\u00a0<b>{number(value)}</b>" if is_number(value) else ""
    n_runs = count_runs(curve.metric)
    count = n_runs if n_runs <= _COUNTED_RUNS else "many"
    runs = f" (last of {count} runs)" if n_runs > 1 else ""
    return f'<span class="lk-num">{key_html(curve.style)}\u00a0{label}{newest}{runs}</span>'


def _values(lines: Sequence[Sequence[Point]]) -> tuple[list[float], bool]:
    """Return the values that the plot must fit, and whether those of diverged runs were left out."""
    values = [value for points in lines for _, value in points]
    highest = sorted(max(value for _, value in points) for points in lines)
    typical = highest[len(highest) // 2]
    if typical <= 0 or highest[-1] < typical * DIVERGED:
        return values, False
    limit = max(value for value in highest if value < typical * DIVERGED)
    return [value for value in values if value <= limit], True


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


# The controls below a plot: smoothing, zoom and the choice of scale. They run in the browser
# (``controls.js``), because a kernel cannot answer while a cell is running, and a saved notebook has no
# kernel. Each plot carries its points in a custom element, which is invisible until a page has run the script
# once. Where scripts are removed, as in an untrusted notebook, the plain plot remains.


@cache
def script() -> str:
    """Return the script without its comments and indentation."""
    lines = map(str.strip, read_text(__file__, "controls.js").splitlines())
    return "".join(line for line in lines if not line.startswith("//"))


def has_controls(html: str) -> bool:
    """Return whether HTML contains a plot, and so needs the script."""
    return f"<{TAG} " in html


def controls_html(plot: Plot, *, key: str, goal: int) -> str:
    """Return the element that must follow a plot's image. A cell remembers the user's choices by `key`."""
    data = {
        "key": key,
        "xName": plot.x_name,
        "x": [plot.x.low, plot.x.high],
        "y": [plot.y.low, plot.y.high],
        "isWhole": plot.is_whole,
        "isLog": plot.y.is_log,
        "top": plot.y.high if plot.is_cut else None,
        "goal": goal,
        "lefts": LEFTS,
        "lines": list(map(_line, plot.stacked())),
        "isSample": any(line.curve.metric.is_sample for line in plot.stacked()),
    }
    text = escape(json.dumps(data, separators=(",", ":")), quote=False).replace("'", "&#39;")
    return f"<{TAG} data-plot='{text}'></{TAG}>"


def _line(line: Line) -> list[str]:
    """Return the label, the positions and the values of a line, and the group of each point if it has any."""
    digits = _digits(line.points)
    values = " ".join(f"{value:.{digits}g}" for _, value in line.points)
    fields = [line.label, _strides(line.points), values.replace(" 0.", " .")]
    if line.groups:
        groups = [""] * len(line.points)
        for index, (size, shift, mean) in line.groups.items():
            distance = f"{shift:.0f}" if abs(shift) >= 10 else f"{shift:.2g}"
            groups[index] = f"{size:.0f},{distance},{mean:.{digits}g}"
        fields.append(" ".join(groups).replace(",0.", ",."))
    return fields


def _strides(points: Sequence[Point]) -> str:
    """Return the first position and the distance to each next one, which is shorter than the positions."""
    strides = (after[0] - before[0] for before, after in pairwise(points))
    texts = (f"{stride:.15g}" if stride == int(stride) else f"{stride:.6g}" for stride in strides)
    return " ".join([f"{points[0][0]:.15g}", *texts])


def _digits(points: Sequence[Point]) -> int:
    """Return enough digits to zoom in on the later half, where a curve is often flat."""
    values = [value for _, value in finite(points)]
    later = values[(len(values) - 1) // 2 :]
    spread = max(later) - min(later)
    flatness = math.log10(max(map(abs, later)) / spread) if spread else 0
    return min(_DIGITS + max(0, math.floor(flatness)), _MOST_DIGITS)
