"""Compare jobs: a table of what differs between them, and the curves of one metric. Nothing is unpickled."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from lakeshore.charts.columns import argument_columns, differing
from lakeshore.charts.lines import STYLES, Curve
from lakeshore.charts.names import goal, main_key, ranked
from lakeshore.charts.numbers import cell_text, column_texts
from lakeshore.charts.plot import has_curve
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.operations.effects import effect_curves, numeric_arguments, settings_text
from lakeshore.operations.sweep import SweepJob, columns
from lakeshore.states import TERMINAL, State
from lakeshore.text import one_line

ROWS: Final = 200
"""The maximum number of jobs that are listed."""
_CODE_LINES: Final = 4
"""The maximum number of differing lines that are shown of a cell."""


@dataclass(frozen=True, slots=True)
class Column:
    """An argument, a metric or the differing lines of the cells, with a value and a text per listed job."""

    kind: Literal["argument", "code", "metric"]
    title: str
    values: list[Any]
    texts: list[str]
    is_numeric: bool

    @property
    def key(self) -> str:
        """The name by which to sort. An argument and a metric may have the same title."""
        return f"{self.kind}:{self.title}"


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
        The run time of a finished job.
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
        The metric that is plotted, and that decides which job is best. The default is the main metric.
    by : str
        The argument to plot the metric against. By default, the plot shows the curves, if there are any.
    sort : str
        The key of a column, or ``"job"``, ``"state"`` or ``"took"``. A leading ``-`` sorts in descending
        order. By default, the best job is first.
    hidden : frozenset of int
        The numbers of the jobs that the plot leaves out.
    """

    metric: str = ""
    by: str = ""
    sort: str = ""
    hidden: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The jobs side by side.

    Attributes
    ----------
    shared : dict
        The arguments that are the same in all jobs.
    shown : Arrangement
        The arrangement with its defaults filled in.
    metrics, axes : list of str
        The choices for `Arrangement.metric` and `Arrangement.by`. The axis ``""`` stands for the curves.
    curves : dict
        The lines of the plot by job id, unless the plot is against an argument.
    effects : list of Curve
        The lines of a plot against an argument. They show the jobs that succeeded.
    n_missing, n_unlisted, n_unplotted : int
        The numbers of jobs that do not exist, that the table omits, and whose curves do not fit in the plot.
    is_behind : bool
        Whether some values have not been read yet.
    """

    runs: list[Run]
    columns: list[Column]
    shared: dict[str, Any]
    counts: dict[str, int]
    shown: Arrangement
    metrics: list[str]
    axes: list[str]
    curves: dict[str, Curve]
    effects: list[Curve]
    n_missing: int
    n_unlisted: int
    n_unplotted: int
    is_behind: bool = False


def compare(jobs: Sequence[SweepJob], sources: Mapping[str, str], wanted: Arrangement) -> Comparison:
    """Compare jobs, which are numbered in the given order. `sources` has the source of their cells, by id."""
    n_missing = sum(job.row is None and job.is_complete for job in jobs)
    numbers = [n for n, job in enumerate(jobs, 1) if job.row is not None]
    jobs = [job for job in jobs if job.row is not None]
    arguments = [argument_columns(job.arguments) for job in jobs]
    varied, shared = differing(arguments)
    # A blank cell means that a job lacks the argument.
    arguments = [
        {name: "None" if value is None else value for name, value in each.items()} for each in arguments
    ]
    keys = columns(jobs)[1]
    keys = [*ranked(keys), *(key for key in keys if not ranked([key]))]

    numeric = numeric_arguments(arguments, varied)
    with_curve = ranked({key: None for job in jobs for key, each in job.metrics.items() if has_curve(each)})
    with_value = [key for key in ranked(keys) if any(_is_ordered(_latest(job, key)) for job in jobs)]
    metrics = list(dict.fromkeys([*with_curve, *(with_value if numeric else ())]))
    metric = wanted.metric if wanted.metric in metrics else main_key(with_curve or with_value)
    axes = [*([""] if metric in with_curve else []), *numeric]
    by = wanted.by if wanted.by in axes else next(iter(axes), "")

    table: dict[tuple[Any, str], list[Any]] = {
        ("argument", name): [each.get(name) for each in arguments] for name in varied
    }
    if any(lines := _differing_lines([sources.get(job.id, "") for job in jobs])):
        table["code", "differing lines"] = lines
    table |= {("metric", key): [_latest(job, key) for job in jobs] for key in keys}
    took = [job.seconds(0.0) if job.state in TERMINAL else None for job in jobs]
    sortable = {f"{kind}:{title}": values for (kind, title), values in table.items()}
    sortable |= {"job": list(numbers), "state": [job.state for job in jobs], "took": list(took)}
    sort = wanted.sort
    if sort.removeprefix("-") not in sortable:
        sort = (
            f"{'-' if goal(metric) > 0 else ''}metric:{metric}" if goal(metric) and metric in keys else "job"
        )
    order = _order(sortable[sort.removeprefix("-")], is_descending=sort.startswith("-"))

    drawable = [
        n for n in order if not by and metric in jobs[n].metrics and has_curve(jobs[n].metrics[metric])
    ]
    # In a small comparison, a job keeps its colour whichever metric and order are chosen.
    styles = {n: n if len(jobs) <= STYLES else place for place, n in enumerate(sorted(drawable[:STYLES]))}
    best, listed = _best(jobs, metric), order[:ROWS]
    names = [f"{job.name or 'payload'} #{number}" for job, number in zip(jobs, numbers, strict=True)]
    labels = {
        n: f"#{numbers[n]} {settings_text(arguments[n], varied)}" if varied else names[n] for n in styles
    }
    succeeded = [
        (each, _latest(job, metric))
        for job, each in zip(jobs, arguments, strict=True)
        if job.state == State.SUCCEEDED
    ]
    counts = Counter(job.state for job in jobs)
    return Comparison(
        runs=[_run(jobs[n], numbers[n], names[n], styles.get(n), took[n], best) for n in listed],
        columns=[
            _column(kind, title, [values[n] for n in listed]) for (kind, title), values in table.items()
        ],
        shared=shared,
        counts={str(state): counts[state] for state in State if counts[state]},
        shown=Arrangement(metric, by, sort, wanted.hidden),
        metrics=metrics,
        axes=axes,
        curves={
            jobs[n].id: Curve(jobs[n].metrics[metric], labels[n], style, jobs[n] is best)
            for n, style in styles.items()
            if numbers[n] not in wanted.hidden
        },
        effects=effect_curves(succeeded, varied, by, metric) if by else [],
        n_missing=n_missing,
        n_unlisted=len(jobs) - len(listed),
        n_unplotted=len(drawable) - len(styles),
    )


def _run(
    job: SweepJob, number: int, name: str, style: int | None, seconds: float | None, best: SweepJob | None
) -> Run:
    row = job.row or {}
    error = (row["error"] or "") if job.state == State.FAILED else ""
    return Run(
        row=row, number=number, name=name, style=style, is_best=job is best, seconds=seconds, error=error
    )


def _latest(job: SweepJob, key: str) -> Any:
    return job.metrics[key].value if key in job.metrics else None


def _is_ordered(value: Any) -> bool:
    return is_number(value) and not math.isnan(as_float(value))


def _best(jobs: Sequence[SweepJob], key: str) -> SweepJob | None:
    """Return the succeeded job with the best latest value, or None if the metric's name implies no goal."""
    candidates = [job for job in jobs if job.state == State.SUCCEEDED and _is_ordered(_latest(job, key))]
    if not goal(key) or len(candidates) < 2:
        return None
    return max(candidates, key=lambda job: goal(key) * as_float(_latest(job, key)))


def _order(values: Sequence[Any], *, is_descending: bool) -> list[int]:
    """Return the indexes of the numbers in order, then those of other values, then of None and nan."""
    numbers = [n for n, value in enumerate(values) if _is_ordered(value)]
    texts = [n for n, value in enumerate(values) if value is not None and not is_number(value)]
    order = sorted(numbers, key=lambda n: as_float(values[n]), reverse=is_descending)
    order += sorted(texts, key=lambda n: _natural(values[n]), reverse=is_descending)
    return order + sorted(set(range(len(values))).difference(order))


def _natural(value: Any) -> tuple[list[float], str]:
    """Return a sort key under which ``(64,)`` precedes ``(128,)``."""
    items = value if type(value) in (tuple, list) else ()
    return [as_float(item) for item in items if is_number(item)], cell_text(value)


def _column(kind: Any, title: str, values: list[Any]) -> Column:
    if kind == "code":
        return Column(kind, title, values, values, is_numeric=False)
    texts, is_numeric = column_texts(values)
    if kind == "argument" or not is_numeric:
        texts = ["" if value is None else cell_text(value) for value in values]
    return Column(kind, title, values, [one_line(text) for text in texts], is_numeric)


def _differing_lines(sources: Sequence[str]) -> list[str]:
    """Return for each cell the lines that not all other cells have, or nothing if the cells are unrelated."""
    bodies = [[line.strip() for line in source.split("\n")[1:] if line.strip()] for source in sources]
    common = set.intersection(*map(set, bodies)) if bodies else set()
    texts = []
    for body in bodies if common else ():
        own = [one_line(line, 60) for line in body if line not in common]
        more = [f"and {len(own) - _CODE_LINES} more"] if len(own) > _CODE_LINES else []
        texts.append("\n".join(own[:_CODE_LINES] + more))
    return texts
