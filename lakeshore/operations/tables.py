"""Export jobs as pandas DataFrames: one row for each job, or their whole curves. Nothing is unpickled."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from lakeshore.base.text import nearest, some
from lakeshore.base.warning import warn_user
from lakeshore.charts.columns import differing, unused_name
from lakeshore.errors import NotSupported, job_not_found
from lakeshore.metrics.numbers import EXACT_POINTS, Metric
from lakeshore.operations.full_ids import full_ids
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.ranking import RANKS, Ranking
from lakeshore.operations.scores import ExtremesReader
from lakeshore.operations.sweep import Sweep, SweepJob, metric_keys
from lakeshore.planes.contract import Plane

if TYPE_CHECKING:
    import pandas

Jobs = str | Iterable[str | Mapping[str, Any]]
"""One id, or several ids or rows."""

_NO_AXIS: Final = "position"
"""The column that numbers the values of a curve without an axis."""
_RESTART: Final = "restart"
"""The column that counts how often the axis has gone back, as in a loop over several learning rates."""


def table(plane: Plane, ids: Jobs, *, rank: str | None = None, metric: str | None = None) -> pandas.DataFrame:
    """Return jobs as a table; see `SyncQueue.table`."""
    if rank not in (None, *RANKS):
        raise ValueError(f"rank: expected 'last', 'best' or None, got {rank!r}.")
    pandas = _import_pandas()
    now = time.time()
    jobs = _read(plane, _ids_of(plane, ids))
    ranking = None
    if jobs and (rank is not None or metric is not None):
        ranking = _ranking(plane, jobs, rank, metric)
    columns = _columns(jobs, ranking, now)
    frame = pandas.DataFrame(columns, index=pandas.Index([j.id for j in jobs], name="id"))
    return frame if ranking is None else frame.iloc[ranking.best_first()]


def curves(plane: Plane, ids: Jobs) -> pandas.DataFrame:
    """Return the whole curves of jobs; see `SyncQueue.curves`."""
    pandas = _import_pandas()
    rows: list[dict[str, Any]] = []
    axes: dict[str, None] = {}
    job_ids = _ids_of(plane, ids)
    for id in job_ids:
        if plane.get(id) is None:
            raise job_not_found(id, "cannot build the table")
        reader = JobMetrics(plane, id, limit=sys.maxsize, reads_scalars=True)
        reader.poll()
        metrics = list(reader.curves.values())
        long = [each.key for each in metrics if each.index < 0 and len(each.points) > EXACT_POINTS]
        if long:  # only yielded values have an index, and those are all stored
            warn_user(
                f"job {id} has stored the first {EXACT_POINTS:,} values of {some(long)}, and only a sample "
                "of the later ones."
            )
        axes |= dict.fromkeys(each.axis or _NO_AXIS for each in metrics)
        rows += _curve_rows(id, metrics)
    names = dict.fromkeys(["id", _RESTART, *axes, *(name for row in rows for name in row)])
    if not any(row[_RESTART] for row in rows):
        del names[_RESTART]
    frame = pandas.DataFrame(rows, columns=list(names))
    for position, (name, values) in enumerate(_varied_settings(plane, job_ids).items(), 1):
        column = unused_name(name, frame)  # a job may also log its `lr`
        frame.insert(position, column, [values[row["id"]] for row in rows])
    return frame


def _varied_settings(plane: Plane, ids: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the arguments and parameters that differ between jobs, each with its values by job id."""
    if len(ids) < 2:
        return {}
    jobs = _read(plane, ids)
    varied, _ = differing([job.settings for job in jobs])
    return {name: {job.id: job.settings.get(name) for job in jobs} for name in varied}


def _curve_rows(id: str, metrics: Sequence[Metric]) -> list[dict[str, Any]]:
    """Return a row for each place on each axis. A further value at the same place gets a further row."""
    rows: dict[tuple[str, int, float, int], dict[str, Any]] = {}
    for metric in metrics:
        axis = metric.axis or _NO_AXIS
        if metric.key == metric.axis:  # a yielded counter is also a metric
            continue
        column = f"{metric.key}_" if metric.key in ("id", _RESTART, axis) else metric.key
        n_restarts = n_repeats = 0
        previous = -math.inf
        for place, value in zip(metric.places, metric.points, strict=True):
            n_restarts += place < previous
            n_repeats = n_repeats + 1 if place == previous else 0
            previous = place
            key = axis, n_restarts, place, n_repeats
            if key not in rows:
                shown = int(place) if float(place).is_integer() else place
                rows[key] = {"id": id, _RESTART: n_restarts, axis: shown}
            rows[key][column] = value
    return [rows[key] for key in sorted(rows)]


def _import_pandas() -> Any:
    try:
        import pandas
    except ImportError:
        raise NotSupported(
            "pandas is required to build the table, but it is not installed. Run: pip install pandas"
        ) from None
    return pandas


def _ids_of(plane: Plane, jobs: Jobs) -> list[str]:
    listed = [jobs] if isinstance(jobs, str) else jobs
    ids = [str(job["id"]) if isinstance(job, Mapping) else job for job in listed]
    return list(dict.fromkeys(full_ids(plane, ids)))


def ranking_of(plane: Plane, ids: Sequence[str], rank: str | None, metric: str | None) -> Ranking:
    """Rank jobs as `table` does. Without `rank` and `metric`, jobs that have no order are no error."""
    jobs = _read(plane, ids)
    return Ranking(jobs) if rank is None and metric is None else _ranking(plane, jobs, rank, metric)


def _read(plane: Plane, ids: Sequence[str]) -> list[SweepJob]:
    sweep = Sweep(plane, ids)
    sweep.poll()
    while sweep.is_behind:
        sweep.poll()
    for job in sweep.jobs.values():
        if job.row is None:
            raise job_not_found(job.id, "cannot build the table")
    return list(sweep.jobs.values())


def _ranking(plane: Plane, jobs: Sequence[SweepJob], rank: str | None, metric: str | None) -> Ranking:
    """Rank the jobs, or raise `ValueError` if the order would be arbitrary."""
    extremes = ExtremesReader(plane).read(jobs) if rank == "best" else None
    ranking = Ranking(jobs, metric or "", extremes)
    known = ", ".join(ranking.metrics) or "none"
    if metric is not None and metric not in ranking.metrics:
        hint = nearest(metric, ranking.metrics)
        raise ValueError(f"metric: no job has a metric {metric!r}.{hint} Their metrics: {known}")
    if not ranking.metric:
        raise ValueError("cannot rank the jobs, because they have not reported any numbers.")
    if not ranking.goal:
        raise ValueError(
            f"cannot rank the jobs by {ranking.metric!r}, because it is not known whether its low or its "
            f"high values are better. Choose another metric ({known}), or sort the unranked table."
        )
    return ranking


def _columns(jobs: Sequence[SweepJob], ranking: Ranking | None, now: float) -> dict[str, list[Any]]:
    arguments = dict.fromkeys(name for job in jobs for name in job.arguments)
    metrics = metric_keys(jobs)
    table: dict[str, list[Any]] = {}

    def add(name: str, values: Iterable[Any]) -> None:
        name = unused_name(name, (*table, "state", "seconds", "error"))
        table[name] = list(values)

    for name in arguments:
        # In a cell that starts with `loss = 1.0`, the column `loss` must still be the metric.
        is_start = name in metrics and all(name in job.unswept for job in jobs if name in job.arguments)
        add(f"{name}_" if is_start else name, (job.arguments.get(name) for job in jobs))
    numbers = [{key: metric.value for key, metric in job.metrics.items()} for job in jobs]
    for job, values in zip(jobs, numbers, strict=True):
        if job.split_result:
            values["result"] = job.split_result
            metrics += [] if "result" in metrics else ["result"]
    for key in metrics:
        add(key, (values.get(key) for values in numbers))
    for key in metrics:
        if ranking is not None and (best := ranking.best_column(key)) is not None:
            add(f"best_{key}", best.values)
    settings = [job.settings for job in jobs]
    for name in dict.fromkeys(name for each in settings for name in each if name not in arguments):
        add(name, (each.get(name) for each in settings))
    if any(job.title != job.name for job in jobs):
        add("name", (job.title for job in jobs))
    rows = [job.row or {} for job in jobs]
    table["state"] = [row["state"] for row in rows]
    table["seconds"] = [job.seconds(now) for job in jobs]
    table["error"] = [row["error"] for row in rows]
    return table
