"""The columns, the order and the best job of a table of jobs, for both the sweep panel and the web page.

- The **columns** are the arguments that differ between the jobs, and then the metrics. Metrics with a stated
  goal come first, followed by the others in the order of `lakeshore.metrics.names.ranked`, and by counters.
- The **main metric** is the one that the user chose, or else the first column of metrics that has a number.
- The **best job** has the best latest value of the main metric among the jobs that succeeded. An unfinished
  job is not comparable with those. No job is best if the goal is unknown, or if there is only one candidate.
  Nor is one by default if the jobs state a goal for a metric that none of them has, as after a typo.
- Jobs can instead be ranked by the **best value** of their curves, which then gets a column. Every job that
  has such a value is a candidate, because a job that was stopped early has still reached it.
- A **sorted** column has its numbers first, then its other values, and last the missing ones.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from typing import Any, Final, Literal, NamedTuple

from lakeshore.charts.columns import differing
from lakeshore.charts.numbers import cell_text
from lakeshore.charts.plot import has_curve
from lakeshore.metrics.names import Goal, goal, is_counter, key_among, ranked
from lakeshore.metrics.numbers import as_float, is_finite, is_number
from lakeshore.operations.scores import Extremes
from lakeshore.operations.sweep import SweepJob, metric_keys
from lakeshore.states import State

RANKS: Final = ("last", "best")
"""The values of a curve by which jobs can be ranked."""


class Column(NamedTuple):
    """An argument, a metric, its best value or the differing lines, with a value or None for each job."""

    kind: Literal["argument", "code", "metric", "best"]
    title: str
    values: list[Any]

    @property
    def key(self) -> str:
        """The name by which to sort, also in URLs. An argument and a metric may have the same title."""
        return f"{self.kind}:{self.title}"


class Ranking:
    """The table of some jobs. A job is identified by its index in `jobs`.

    Parameters
    ----------
    chosen : str
        The metric that the user chose. An empty or unknown name selects the default.
    extremes : mapping, optional
        If given, the jobs are ranked by the best values of these curves instead of by their latest values.

    Attributes
    ----------
    arguments, metrics : dict of str to Column
        The columns by title, in order.
    shared : dict
        The arguments that are the same in all jobs.
    metric : str
        The main metric, or ``""`` if no job has a number.
    goal : Goal
        The goal of the main metric.
    deciding : Column or None
        The latest or the best values of the main metric, whichever rank the jobs.
    best : int or None
        The best job.
    """

    def __init__(self, jobs: Sequence[SweepJob], chosen: str = "", extremes: Extremes | None = None) -> None:
        self.jobs = jobs
        self._extremes = extremes

        settings = [job.settings for job in jobs]
        varied, self.shared = differing(settings)
        self.arguments = {name: _argument_column(name, settings) for name in varied}

        keys = metric_keys(jobs)
        self._stated = _stated_goals(jobs, keys)
        stated = [key for key in self._stated if key in keys]
        ordered = dict.fromkeys([*stated, *ranked(keys), *keys])
        self.metrics = {key: Column("metric", key, [job.latest(key) for job in jobs]) for key in ordered}

        self.metric = chosen if chosen in self.metrics else next(iter(self.with_numbers()), "")
        self.goal = self.goal_of(self.metric)
        self.deciding = self.best_column(self.metric) or self.metrics.get(self.metric)
        self.best = None
        if chosen in self.metrics or stated or not self._stated:
            self.best = self._best()

    def goal_of(self, key: str) -> Goal:
        """Return the goal that the jobs state for a metric, or else the one that its name implies."""
        return self._stated.get(key, goal(key))

    def best_column(self, key: str) -> Column | None:
        """Return the best values of a metric, or None if it has no goal or the last values are ranked."""
        better = self.goal_of(key)
        if self._extremes is None or key not in self.metrics or not better:
            return None
        values = [_best_value(job, self._extremes, key, better) for job in self.jobs]
        return Column("best", f"best {key}", values)

    def result_columns(self) -> list[Column]:
        """Return the columns of the metrics, after that of the best values if those rank the jobs."""
        columns = list(self.metrics.values())
        return [self.deciding, *columns] if self.deciding and self.is_by_best else columns

    @property
    def is_by_best(self) -> bool:
        """Whether the best values rank the jobs."""
        return self.deciding is not None and self.deciding.kind == "best"

    def with_numbers(self) -> list[str]:
        """Return the metrics, except counters, for which any job has a number."""
        return [key for key in self._results() if any(map(_is_ordered, self.metrics[key].values))]

    def with_curves(self) -> list[str]:
        """Return the metrics, except counters, for which any job has a curve."""
        return [key for key in self._results() if any(self.has_curve(job, key) for job in self.jobs)]

    @staticmethod
    def has_curve(job: SweepJob, key: str) -> bool:
        """Return whether a job has enough values of a metric to draw a line."""
        return key in job.metrics and has_curve(job.metrics[key])

    def best_first(self) -> list[int]:
        """Return the jobs from the best value of the main metric to the worst, or unsorted without a goal."""
        if not self.goal or self.deciding is None:
            return list(range(len(self.jobs)))
        return sorted_rows(self.deciding.values, is_descending=self.goal == Goal.HIGHER)

    def _results(self) -> list[str]:
        # A job may state a goal for a counter, for example to converge in the fewest epochs.
        return [key for key in self.metrics if key in self._stated or not is_counter(key)]

    def _best(self) -> int | None:
        if not self.goal or self.deciding is None:
            return None
        values = self.deciding.values
        comparable = [n for n, job in enumerate(self.jobs) if self.is_by_best or job.state == State.SUCCEEDED]
        # An infinite value means that the job diverged, whatever its sign.
        candidates = [n for n in comparable if is_finite(values[n])]
        if len(candidates) < 2:
            return None
        return max(candidates, key=lambda n: self.goal * as_float(values[n]))


def sorted_rows(values: Sequence[Any], *, is_descending: bool) -> list[int]:
    """Return the indexes of the numbers in order, then those of other values, then of None and nan."""
    numbers = []
    others = []
    missing = []
    for n, value in enumerate(values):
        if _is_ordered(value):
            numbers.append(n)
        elif value is None or is_number(value):
            missing.append(n)
        else:
            others.append(n)
    numbers.sort(key=lambda n: as_float(values[n]), reverse=is_descending)
    others.sort(key=lambda n: _natural(values[n]), reverse=is_descending)
    return numbers + others + missing


def _best_value(job: SweepJob, extremes: Extremes, key: str, better: Goal) -> float | None:
    """Return the best finite value of a metric, or None if it has none or its curve has not been read."""
    if job.id not in extremes:
        return None
    curve = extremes[job.id].get(key)
    values = [job.latest(key), *(curve.points if curve else ())]  # a result is not a point of the curve
    return max(filter(is_finite, values), key=lambda value: better * value, default=None)


def _stated_goals(jobs: Sequence[SweepJob], keys: Container[str]) -> dict[str, Goal]:
    """Return the goals that the jobs have stated. A metric on which they disagree has an unknown goal."""
    goals: dict[str, Goal] = {}
    for job in jobs:
        for name, stated in job.goals.items():
            key = key_among(name, keys)
            if goals.setdefault(key, stated) != stated:
                goals[key] = Goal.UNKNOWN
    return goals


def _argument_column(name: str, settings: Sequence[dict[str, Any]]) -> Column:
    values = []
    for each in settings:
        value = each.get(name)
        if value is None and name in each:
            value = "None"  # an empty cell means that a job lacks the argument
        values.append(value)
    return Column("argument", name, values)


def _is_ordered(value: Any) -> bool:
    return is_number(value) and not math.isnan(as_float(value))


def _natural(value: Any) -> tuple[list[float], str]:
    """Return a sort key under which ``(64,)`` precedes ``(128,)``."""
    if type(value) is str:
        return [], value  # its cell may omit the part that differs
    items = value if type(value) in (tuple, list) else ()
    return [as_float(item) for item in items if is_number(item)], cell_text(value)
