"""Plots as HTML: a legend, an image, values on hover, and the data for `controls`.

The HTML has neither scripts nor style attributes, so it suits a strict content security policy. Without
`style.STYLE`, the legend and the image remain.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import pairwise
from typing import Final

from lakeshore.base.text import one_line
from lakeshore.charts.axes import x_axis, y_axis
from lakeshore.charts.controls import controls_html
from lakeshore.charts.hover import strips_html
from lakeshore.charts.lines import COLOURS, Curve, Line, Point, count_runs, finite, runs_of
from lakeshore.charts.numbers import number
from lakeshore.charts.picture import Plot, key_html, plot_image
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
