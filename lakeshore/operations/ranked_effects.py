"""The plots of a metric against an argument that a `Ranking` offers, for the sweep panel and the web page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from lakeshore.charts.numbers import cell_text
from lakeshore.charts.picture import STYLES, Curve
from lakeshore.metrics.numbers import Metric, as_float, is_finite
from lakeshore.operations.ranking import Ranking
from lakeshore.states import State

_LOG_RANGE: Final = 100.0
"""An argument whose values span this factor, such as a learning rate, is plotted by its logarithm."""


class Effects:
    """The arguments of some jobs, and their effects on the metrics.

    Attributes
    ----------
    varied, axes : list of str
        The arguments that differ, and those of them that a metric can be plotted against.
    arguments : list of dict
        The varied arguments of each job.
    """

    def __init__(self, ranking: Ranking) -> None:
        self._jobs = ranking.jobs
        self.varied = list(ranking.arguments)
        columns = ranking.arguments.items()
        self.arguments = [{name: each.values[n] for name, each in columns} for n in range(len(self._jobs))]
        self.axes = numeric_arguments(self.arguments, self.varied)

    def curves(self, metric: str, by: str) -> list[Curve]:
        """Return the lines of a metric's final value against an axis, for the jobs that have succeeded."""
        jobs = zip(self.arguments, self._jobs, strict=True)
        values = [(arguments, job.latest(metric)) for arguments, job in jobs if job.state == State.SUCCEEDED]
        return effect_curves(values, self.varied, by, metric)


def numeric_arguments(arguments: Sequence[Mapping[str, Any]], names: Sequence[str]) -> list[str]:
    """Return those of the `names` that are a number in every job, with the most distinct values first."""
    values = {name: [each.get(name) for each in arguments] for name in names}
    counts = {name: len(set(each)) for name, each in values.items() if all(map(is_finite, each))}
    return sorted((name for name in counts if counts[name] > 1), key=lambda name: -counts[name])


def settings_text(arguments: Mapping[str, Any], names: Sequence[str]) -> str:
    """Format some arguments as ``lr=0.1 layers=2``."""
    return " ".join(f"{name.rpartition('.')[2]}={cell_text(arguments.get(name))}" for name in names)


def effect_curves(
    jobs: Sequence[tuple[Mapping[str, Any], Any]], varied: Sequence[str], by: str, key: str
) -> list[Curve]:
    """Return one line for each combination of the other arguments, or dots if the jobs do not form a grid.

    Parameters
    ----------
    jobs : sequence of (mapping, object)
        The arguments of each job, and its value of the metric `key`.
    varied : sequence of str
        The arguments that differ. `by` is the one on the x axis, from `numeric_arguments`.
    """
    jobs = [(arguments, value) for arguments, value in jobs if is_finite(value)]
    xs = [as_float(arguments[by]) for arguments, _ in jobs]
    is_log = bool(xs) and min(xs) > 0 and max(xs) >= _LOG_RANGE * min(xs)
    axis, others = f"log10({by})" if is_log else by, [name for name in varied if name != by]
    lines: dict[str, tuple[str, list[tuple[float, float]]]] = {}
    for x, (arguments, value) in zip(xs, jobs, strict=True):
        exact = repr([arguments.get(name) for name in others])  # a label is rounded
        points = lines.setdefault(exact, (settings_text(arguments, others) or key, []))[1]
        points.append((math.log10(x) if is_log else x, as_float(value)))

    def curve(label: str, points: list[tuple[float, float]], style: int, *, is_strong: bool = False) -> Curve:
        metric = Metric(key, None, [y for _, y in points], [x for x, _ in points], axis=axis)
        return Curve(metric, label, style, is_strong)

    if len(lines) <= STYLES and any(len(points) > 1 for _, points in lines.values()):
        return [curve(label, sorted(points), n) for n, (label, points) in enumerate(lines.values())]
    dots = sorted(point for _, points in lines.values() for point in points)
    gapped = [point for x, y in dots for point in ((x, y), (x, math.nan))]  # a nan interrupts a line
    return [curve(key, gapped, 0, is_strong=True)]
