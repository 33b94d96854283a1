"""The web page's comparison of jobs: their `Ranking` as a table, and one plot. Nothing is unpickled."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from lakeshore.base.text import one_line
from lakeshore.charts.numbers import cell_text, column_texts
from lakeshore.charts.picture import STYLES, Curve
from lakeshore.metrics.names import Goal
from lakeshore.operations.code_changes import CodeChange, code_changes
from lakeshore.operations.continuations import continuation_notes
from lakeshore.operations.ranked_effects import Effects, settings_text
from lakeshore.operations.ranking import Column, Ranking, sorted_rows
from lakeshore.operations.scores import Extremes
from lakeshore.operations.sweep import SweepJob
from lakeshore.states import State

ROWS: Final = 200
"""The maximum number of jobs that are listed."""
_CODE_LINES: Final = 4
"""The maximum number of differing lines that are shown of a cell."""


@dataclass(frozen=True, slots=True)
class ListedColumn:
    """A `Column`, with a value and a text for each listed job."""

    key: str
    kind: str
    title: str
    values: list[Any]
    texts: list[str]
    is_numeric: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One listed job.

    Attributes
    ----------
    number : int
        The job's position among the compared jobs, from 1.
    name : str
        The job's name and its number, such as ``fit #3``.
    style : int or None
        The style of its curve, or None if the plot has no curve of it and does not hide one.
    seconds : float or None
        The job's run time.
    """

    row: Mapping[str, Any]
    number: int
    name: str
    style: int | None
    is_best: bool
    seconds: float | None
    error: str


class Arrangement(NamedTuple):
    """What the user has chosen to see. An empty or unknown name selects the default.

    Attributes
    ----------
    metric : str
        The metric that is plotted, and that decides which job is best. By default, the main metric is
        plotted, unless only other metrics have curves.
    by : str
        The argument to plot the metric against. By default, the plot shows the curves, if there are any.
    sort : str
        The key of a column, or ``"job"``, ``"state"`` or ``"took"``. A leading ``-`` sorts in descending
        order. By default, the best job is first.
    hidden : frozenset of int
        The numbers of the jobs that the plot leaves out.
    rank : str
        ``"best"`` ranks the jobs by the best values of their curves. By default, the last values rank them.
    """

    metric: str = ""
    by: str = ""
    sort: str = ""
    hidden: frozenset[int] = frozenset()
    rank: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The jobs side by side.

    Attributes
    ----------
    shared : dict
        The arguments that are the same in all jobs.
    shown : Arrangement
        The arrangement with its defaults filled in.
    main_metric : str
        The metric that decides which job is best.
    goal : Goal
        The goal of the plotted metric.
    metrics, axes : list of str
        The choices for `Arrangement.metric` and `Arrangement.by`. The axis ``""`` stands for the curves.
    curves : dict
        The lines of the plot by job id, unless the plot is against an argument.
    effects : list of Curve
        The lines of a plot against an argument. They show the jobs that succeeded.
    can_rank : bool
        Whether the main metric has curves and a goal, so that there is a choice for `Arrangement.rank`.
    changes : list of CodeChange
        What changed in the code of the jobs' cells. The indexes refer to `names`, which names all jobs.
    continuations : list of str
        Sentences about the jobs that started from the variables of earlier ones.
    n_missing, n_unlisted, n_unplotted : int
        The numbers of jobs that do not exist, that the table omits, and whose curves do not fit in the plot.
    is_behind : bool
        Whether some values have not been read yet.
    """

    runs: list[Run]
    columns: list[ListedColumn]
    shared: dict[str, Any]
    counts: dict[str, int]
    shown: Arrangement
    main_metric: str
    goal: Goal
    metrics: list[str]
    axes: list[str]
    curves: dict[str, Curve]
    effects: list[Curve]
    can_rank: bool
    changes: list[CodeChange]
    names: list[str]
    continuations: list[str]
    n_missing: int
    n_unlisted: int
    n_unplotted: int
    is_behind: bool = False


def compare(jobs: Sequence[SweepJob], wanted: Arrangement, extremes: Extremes | None = None) -> Comparison:
    """Compare jobs, which are numbered in the given order. With `extremes`, their best values rank them."""
    n_missing = sum(job.row is None and job.is_complete for job in jobs)
    numbers = [n for n, job in enumerate(jobs, 1) if job.row is not None]
    jobs = [job for job in jobs if job.row is not None]
    ranking = Ranking(jobs, wanted.metric, extremes)
    effects = Effects(ranking)
    varied = effects.varied
    with_curves = ranking.with_curves()
    metrics = list(with_curves)
    axes = list(effects.axes)
    if axes:  # a metric without a curve can only be plotted against an argument
        metrics += [key for key in ranking.with_numbers() if key not in with_curves]
    metric = wanted.metric
    if metric not in metrics:
        metric = next(iter(with_curves), ranking.metric)
    if metric in with_curves:
        axes.insert(0, "")
    by = wanted.by if wanted.by in axes else next(iter(axes), "")

    columns = _columns(ranking)
    now = time.time()
    took = [job.seconds(now) for job in jobs]
    sortable = {column.key: column.values for column in columns}
    sortable |= {"job": numbers, "state": [job.state for job in jobs], "took": took}
    sort = wanted.sort
    if sort.removeprefix("-") not in sortable:
        sort = _default_sort(ranking)
    order = sorted_rows(sortable[sort.removeprefix("-")], is_descending=sort.startswith("-"))
    listed = order[:ROWS]

    drawable = [n for n in order if not by and ranking.has_curve(jobs[n], metric)]
    styles = _styles(drawable, len(jobs))
    names = [f"{job.title or 'payload'} #{number}" for job, number in zip(jobs, numbers, strict=True)]
    curves = {}
    for n, style in styles.items():
        if numbers[n] not in wanted.hidden:
            label = f"#{numbers[n]} {settings_text(effects.arguments[n], varied)}" if varied else names[n]
            curves[jobs[n].id] = Curve(jobs[n].metrics[metric], label, style, is_strong=n == ranking.best)

    runs = [
        Run(
            row=jobs[n].row or {},
            number=numbers[n],
            name=names[n],
            style=styles.get(n),
            is_best=n == ranking.best,
            seconds=took[n],
            error=_error(jobs[n]),
        )
        for n in listed
    ]
    counts = Counter(job.state for job in jobs)
    return Comparison(
        runs=runs,
        columns=[_listed_column(column, listed) for column in columns],
        shared=ranking.shared,
        counts={str(state): counts[state] for state in State if counts[state]},
        shown=Arrangement(metric, by, sort, wanted.hidden, "best" if ranking.is_by_best else "last"),
        main_metric=ranking.metric,
        goal=ranking.goal_of(metric),
        metrics=metrics,
        axes=axes,
        curves=curves,
        effects=effects.curves(metric, by) if by else [],
        can_rank=bool(ranking.goal) and ranking.metric in with_curves,
        changes=code_changes(jobs),
        names=names,
        continuations=continuation_notes(jobs, names),
        n_missing=n_missing,
        n_unlisted=len(jobs) - len(listed),
        n_unplotted=len(drawable) - len(styles),
    )


def _columns(ranking: Ranking) -> list[Column]:
    """Return the columns of the ranking, with the lines that differ between the cells in their middle."""
    columns = list(ranking.arguments.values())
    lines = _differing_lines([job.origin.source for job in ranking.jobs])
    if any(lines):
        columns.append(Column("code", "differing lines", lines))
    return [*columns, *ranking.result_columns()]


def _default_sort(ranking: Ranking) -> str:
    """Return the `Arrangement.sort` that gives the order of `Ranking.best_first`."""
    if not ranking.goal or ranking.deciding is None:
        return "job"
    key = ranking.deciding.key
    return f"-{key}" if ranking.goal == Goal.HIGHER else key


def _styles(drawable: Sequence[int], n_jobs: int) -> dict[int, int]:
    """Return the line style of as many of the jobs with these indexes as fit in one plot."""
    drawn = sorted(drawable[:STYLES])
    if n_jobs <= STYLES:  # a job then keeps its colour whichever metric and order are chosen
        return {n: n for n in drawn}
    return {n: style for style, n in enumerate(drawn)}


def _error(job: SweepJob) -> str:
    """Return the error of a failed job. Any other job may still have the error of an earlier attempt."""
    if job.row is None or job.state != State.FAILED:
        return ""
    return job.row["error"] or ""


def _listed_column(column: Column, listed: Sequence[int]) -> ListedColumn:
    values = [column.values[n] for n in listed]
    if column.kind == "code":
        return ListedColumn(column.key, column.kind, column.title, values, values, is_numeric=False)
    texts, is_numeric = column_texts(values)
    if column.kind == "argument" or not is_numeric:  # only results are padded to the same decimals
        texts = [cell_text(value) for value in values]
    texts = [one_line(text) for text in texts]
    return ListedColumn(column.key, column.kind, column.title, values, texts, is_numeric)


def _differing_lines(sources: Sequence[str]) -> list[str]:
    """Return for each cell the lines that not all other cells have, or nothing if the cells are unrelated."""
    if len(set(sources)) < 2:
        return []
    # The first line is that of the magic.
    bodies = [[line.strip() for line in source.split("\n")[1:] if line.strip()] for source in sources]
    common = set.intersection(*map(set, bodies))
    if not common:
        return []
    texts = []
    for body in bodies:
        own = [one_line(line, 60) for line in body if line not in common]
        shown = own[:_CODE_LINES]
        if len(own) > _CODE_LINES:
            shown.append(f"and {len(own) - _CODE_LINES} more")
        texts.append("\n".join(shown))
    return texts
