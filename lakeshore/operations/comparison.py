"""Compare jobs: a table of what differs between them, and the curves of one metric. Nothing is unpickled."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from lakeshore.charts.columns import argument_columns, differing
from lakeshore.charts.lines import STYLES, Curve
from lakeshore.charts.names import goal, main_key, ranked
from lakeshore.charts.numbers import cell_text, column_texts
from lakeshore.charts.plot import has_curve
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.operations.sweep import SweepJob, columns
from lakeshore.states import State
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
    name : str
        The job's name and its number, such as ``fit #3``.
    label : str
        The name of its curve: the arguments that set it apart, or else `name`.
    style : int or None
        The style of its curve, or None if the plot does not show it.
    """

    id: str
    row: Mapping[str, Any]
    name: str
    label: str
    style: int | None
    is_best: bool
    seconds: float | None
    error: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The jobs side by side.

    Attributes
    ----------
    shared : dict
        The arguments that are the same in all jobs.
    plottable : list of str
        The metrics that have a curve.
    metric : str
        The metric that is plotted, and that decides which job is best.
    curves : dict
        The curves of the plot, by job id.
    sort : str
        The key of a column, or ``"job"``, ``"state"`` or ``"took"``.
    n_missing, n_unlisted, n_unplotted : int
        The numbers of jobs that do not exist, that the table omits, and whose curves the plot omits.
    is_behind : bool
        Whether some values have not been read yet.
    """

    runs: list[Run]
    columns: list[Column]
    shared: dict[str, Any]
    counts: dict[str, int]
    plottable: list[str]
    metric: str
    curves: dict[str, Curve]
    sort: str
    is_descending: bool
    n_missing: int
    n_unlisted: int
    n_unplotted: int
    is_behind: bool = False


def compare(
    jobs: Sequence[SweepJob], sources: Mapping[str, str], *, metric: str = "", sort: str = ""
) -> Comparison:
    """Compare jobs, which are numbered in the given order.

    Parameters
    ----------
    sources : mapping
        The source of each job's cell, by id. Lines that differ get a column.
    metric : str
        The metric to plot. The default, also for an unknown name, is the main metric.
    sort : str
        See `Comparison.sort`. A leading ``-`` sorts in descending order. By default, the best job is first.
    """
    n_missing = sum(job.row is None and job.is_complete for job in jobs)
    names = {job.id: f"{job.name or 'payload'} #{n}" for n, job in enumerate(jobs, 1)}
    jobs = [job for job in jobs if job.row is not None]
    arguments = [argument_columns(job.arguments) for job in jobs]
    varied, shared = differing(arguments)
    keys = columns(jobs)[1]
    keys = [*ranked(keys), *(key for key in keys if not ranked([key]))]
    plottable = ranked({key: None for job in jobs for key, each in job.metrics.items() if has_curve(each)})
    metric = metric if metric in plottable else main_key(plottable or keys)

    table: dict[tuple[Any, str], list[Any]] = {
        ("argument", name): [each.get(name) for each in arguments] for name in varied
    }
    if any(lines := _differing_lines([sources.get(job.id, "") for job in jobs])):
        table["code", "differing lines"] = lines
    table |= {("metric", key): [_latest(job, key) for job in jobs] for key in keys}
    sortable = {f"{kind}:{title}": values for (kind, title), values in table.items()}
    sortable |= {
        "job": list(range(len(jobs))),
        "state": [job.state for job in jobs],
        "took": [job.seconds(0.0) if job.row and job.row["finished_at"] else None for job in jobs],
    }
    if sort.removeprefix("-") not in sortable:
        has_goal = goal(metric) and metric in keys
        sort = f"{'-' if goal(metric) > 0 else ''}metric:{metric}" if has_goal else "job"
    order = _order(sortable[sort.removeprefix("-")], is_descending=sort.startswith("-"))

    with_curve = [n for n in order if metric in jobs[n].metrics and has_curve(jobs[n].metrics[metric])]
    plotted = sorted(with_curve[:STYLES])
    # In a small comparison, a job keeps its colour whichever metric and order are chosen.
    styles = {n: n if len(jobs) <= STYLES else place for place, n in enumerate(plotted)}
    best, listed = _best(jobs, metric), order[:ROWS]

    def run(n: int) -> Run:
        job, row = jobs[n], jobs[n].row or {}
        apart = " ".join(f"{name.rpartition('.')[2]}={cell_text(arguments[n].get(name))}" for name in varied)
        return Run(
            id=job.id,
            row=row,
            name=names[job.id],
            label=f"#{names[job.id].rpartition('#')[2]} {apart}" if apart else names[job.id],
            style=styles.get(n),
            is_best=job is best,
            seconds=sortable["took"][n],
            error=(row["error"] or "") if job.state == State.FAILED else "",
        )

    counts = Counter(job.state for job in jobs)
    return Comparison(
        runs=[run(n) for n in listed],
        columns=[
            _column(kind, title, [values[n] for n in listed]) for (kind, title), values in table.items()
        ],
        shared=shared,
        counts={str(state): counts[state] for state in State if counts[state]},
        plottable=plottable,
        metric=metric,
        curves={
            jobs[n].id: Curve(jobs[n].metrics[metric], run(n).label, styles[n], jobs[n] is best)
            for n in plotted
        },
        sort=sort.removeprefix("-"),
        is_descending=sort.startswith("-"),
        n_missing=n_missing,
        n_unlisted=len(jobs) - len(listed),
        n_unplotted=len(with_curve) - len(plotted),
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
