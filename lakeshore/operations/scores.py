"""Summarize what one job has reported: the range of each metric, the leading ones, and the progress."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.text import one_line, precise_duration
from lakeshore.charts.numbers import cell_text, number
from lakeshore.metrics.names import Goal, goal, key_among, ranked
from lakeshore.metrics.numbers import EPOCHS, Metric, Progress

_LEADING: Final = 3


class Score(NamedTuple):
    """The latest value and the range of a metric.

    Attributes
    ----------
    lowest, highest : float or None
        None if the metric has fewer than two finite values.
    best_at : float or None
        The first position on `axis` with the best value, if the metric has a goal.
    """

    key: str
    latest: Any
    lowest: float | None
    highest: float | None
    best_at: float | None
    axis: str


def scores_of(metrics: Mapping[str, Metric], stated: Mapping[str, Goal]) -> list[Score]:
    """Return the score of each metric except counters, the most important first."""
    stated = {key_among(name, metrics): better for name, better in stated.items()}
    return [_score(metrics[key], stated.get(key, goal(key))) for key in ranked(metrics)]


def _score(metric: Metric, better: Goal) -> Score:
    points = [(x, y) for x, y in zip(metric.places, metric.points, strict=True) if math.isfinite(y)]
    if len(points) < 2:
        return Score(metric.key, metric.value, None, None, None, metric.axis)
    lowest_at, lowest = min(points, key=lambda point: point[1])
    highest_at, highest = max(points, key=lambda point: point[1])
    best_at = {Goal.LOWER: lowest_at, Goal.HIGHER: highest_at}.get(better)
    return Score(metric.key, metric.value, lowest, highest, best_at, metric.axis or "value")


def metrics_text(metrics: Mapping[str, Metric]) -> str:
    """Return the latest values of the most important metrics, such as ``val_loss 0.21 · loss 0.18``."""
    keys = ranked(metrics)[:_LEADING]
    return " · ".join(f"{one_line(key, 32)} {cell_text(metrics[key].value)}" for key in keys)


def progress_text(progress: Progress, elapsed: float | None = None) -> str:
    """Describe progress. `elapsed` is the job's run time, from which the remaining time may be estimated."""
    fraction = progress.fraction
    unit = f" {EPOCHS}" if progress.is_captured and progress.note == EPOCHS else ""
    done = number(round(progress.done, 1) if progress.is_captured else progress.done)
    if fraction is None:
        words = [done]
    elif progress.total == 1:
        words = [f"{fraction:.0%}"]
    else:
        words = [f"{done} of {number(progress.total)}{unit}, {fraction:.0%}"]
    left = progress.left
    if not progress.is_captured and fraction and 0.01 <= fraction < 1 and elapsed and elapsed > 1:
        left = elapsed * (1 - fraction) / fraction
    if left:
        words.append(f"about {precise_duration(math.ceil(left))} left")
    if progress.note and not unit:
        words.append(one_line(progress.note, 120))
    return " · ".join(words)
