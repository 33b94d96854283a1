"""`%lakeshore load` for a sweep: choose its best job, and give the notebook that job's swept values."""

from __future__ import annotations

import argparse
import ast
import contextlib
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, NotRequired, TypedDict

from IPython.core.error import UsageError

from lakeshore.base.short_ids import shorten_ids
from lakeshore.cell_jobs.held.placeholder import Placeholder
from lakeshore.cell_jobs.sweeps import places
from lakeshore.charts.numbers import cell_text
from lakeshore.metrics.numbers import as_float
from lakeshore.metrics.reports import HINTS, UNRELATED
from lakeshore.operations.ranking import Ranking
from lakeshore.operations.summary import listed_envelope
from lakeshore.operations.sweep import SweepJob
from lakeshore.operations.tables import ranking_of
from lakeshore.planes.contract import Plane
from lakeshore.states import State


class Swept(TypedDict):
    """One value of the ``grid`` option of a job, which has them by name.

    Attributes
    ----------
    literal : str or None
        The value's source, if it may be stored and has one.
    is_in_notebook : bool
        Whether it replaced a value of the notebook, which only the sweeps of 0.6.0 and earlier could do.
        Otherwise it is among the job's results.
    """

    path: list[str | int]
    literal: NotRequired[str | None]
    is_in_notebook: NotRequired[bool]


def best_job(plane: Plane, ids: list[str], options: argparse.Namespace) -> tuple[str, str]:
    """Return the job that the table of these jobs marks as the best, and a sentence that says why."""
    ref = options.ref
    try:
        ranking = ranking_of(plane, ids, options.rank, options.metric)
    except ValueError as error:
        raise UsageError(str(error)) from None
    jobs = ranking.jobs
    succeeded = [job for job in jobs if job.state == State.SUCCEEDED]
    if ranking.best is not None and ranking.deciding is not None:
        best = jobs[ranking.best]
        if options.metric is None and not ranking.is_by_best and _rests_on_last_run(ranking, best, succeeded):
            raise UsageError(
                f"{ref} has no clear best job, because each job has reported {ranking.metric} for several "
                "runs, such as folds, and only the last one would count. Choose a metric with --metric "
                f"({', '.join(ranking.metrics)}), or pass a single job id, such as {shorten_ids(best.id)}."
            )
        among = f"{len(jobs)} jobs" if len(succeeded) == len(jobs) else f"the {len(succeeded)} that succeeded"
        values = ranking.deciding.values
        value = cell_text(values[ranking.best])
        score = f"{ranking.deciding.title} {value}"
        if all(each == values[ranking.best] for each in values):
            doubt = "Check that the swept values have an effect"
            return best.id, f"all {len(jobs)} jobs have {score}, so job {best.id} is as good as any. {doubt}"
        return best.id, f"job {best.id} is the best of {among}, with {score}"
    if len(succeeded) == 1:
        return succeeded[0].id, f"job {succeeded[0].id} is the only one of {len(jobs)} that succeeded"
    if not succeeded:
        raise UsageError(
            f"none of the {len(jobs)} jobs of {ref} has succeeded. To load the variables of one anyway, pass "
            f"its id, such as {shorten_ids(ids[0])}."
        )
    why = f"they cannot be ranked by {ranking.metric}" if ranking.metric else "they have no metric"
    raise UsageError(
        f"{ref} refers to {len(jobs)} jobs, and none is the best, because {why}. Choose a metric with "
        f"--metric, or pass a single job id, such as {shorten_ids(ids[0])}, or one "
        f"row of `%lakeshore table {ref}`."
    )


def _rests_on_last_run(ranking: Ranking, best: SweepJob, jobs: list[SweepJob]) -> bool:
    """Return whether the mean over each job's runs gives another winner, or may do so."""
    means = {}
    for job in jobs:
        if (curve := job.metrics.get(ranking.metric)) is not None and curve.points:
            ends = [n for n, (place, following) in enumerate(pairwise(curve.places)) if following < place]
            finals = [*(curve.points[n] for n in ends), curve.value]
            means[job.id] = ranking.goal * sum(map(as_float, finals)) / len(finals)
    if best.id not in means:  # the job has returned the value
        return False
    has_folds = best._reported.hint == HINTS[UNRELATED]
    is_of_one_fold = has_folds and not ranking.metric.startswith(("mean", "av", "cv"))
    return is_of_one_fold or any(mean > means[best.id] for mean in means.values())


@contextlib.contextmanager
def adopted_values(namespace: dict[str, Any], plane: Plane, id: str) -> Iterator[list[str]]:
    """Give the notebook the values of a sweep's job, unless the block fails. Yield the lines to print.

    Otherwise the loaded model would not match the settings that later cells use or save with it.
    """
    envelope = listed_envelope(plane, id)
    grid: dict[str, Swept] = {} if envelope is None else envelope.cfg.get("grid", {})
    adopted = []
    lines = []
    with contextlib.ExitStack() as undo:
        for name, swept in grid.items():
            path = tuple(swept["path"])
            if not swept.get("is_in_notebook") or (len(path) > 1 and str(path[0]) not in namespace):
                continue
            try:
                if swept["literal"] is None or type(namespace.get(str(path[0]))) is Placeholder:
                    raise places.NoSuchPart
                undo.callback(places.swap(namespace, path, ast.literal_eval(swept["literal"])))
                adopted.append(f"{name} = {swept['literal']}")
            except places.NoSuchPart:
                lines.append(f"`{name}` was not set to the value that the sweep gave this job")
        if adopted:
            lines.insert(0, f"set the job's values: {', '.join(adopted)}")
        yield lines
        undo.pop_all()
