"""The top of the overview: what is running on each GPU, and what each owner has waiting."""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import replace
from typing import Final, NamedTuple

from lakeshore.operations.gpus import GpuState, gpu_states, gpu_wait
from lakeshore.operations.metrics import status_of
from lakeshore.operations.scores import metrics_text, progress_text
from lakeshore.operations.summary import JobSummary, summarize
from lakeshore.planes.contract import JobRow
from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.workers import absence
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.states import State

_MOST_WITHOUT_GPU: Final = 12
_MOST_FOLLOWED: Final = 24
"""For how many jobs the yielded values are read. `Followed` keeps twice as many readers."""
_READ_SECONDS: Final = 0.05


class RunningJob(NamedTuple):
    """A running job, with its progress as a fraction and as text, and its latest metrics."""

    summary: JobSummary
    fraction: float | None
    progress: str
    metrics: str

    @property
    def absence(self) -> str | None:
        """What has become of the job's worker, or None if it is present."""
        return self.summary.problem if absence(self.summary.row, time.time()) else None


class Activity(NamedTuple):
    """The current use of a namespace.

    Attributes
    ----------
    gpus : list of GpuState
        The GPUs of all workers.
    jobs : dict
        The running jobs that are shown, by id.
    others : list of str
        The ids of those that have no GPU.
    n_unlisted : int
        The number of running jobs that are not shown.
    owners : list of OwnerCount
        The counts of unfinished jobs. The list is empty unless one of these jobs has an owner.
    """

    gpus: list[GpuState]
    jobs: dict[str, RunningJob]
    others: list[str]
    n_unlisted: int
    owners: list[OwnerCount]


def activity_of(plane: NamespaceStore, listed: Collection[str]) -> Activity:
    """Return the current activity. `listed` has the ids of the jobs that the overview shows anyway."""
    gpus, counts = gpu_states(plane), plane.owner_counts()
    has_owners = any(count.owner for count in counts)
    on_gpus = {id for gpu in gpus for id in gpu.jobs}
    newest = plane.invocations(state=State.RUNNING, limit=len(on_gpus) + _MOST_WITHOUT_GPU)
    rows = {row["id"]: row for row in newest}
    others = [id for id in rows if id not in on_gpus][:_MOST_WITHOUT_GPU]
    if not gpus and not has_owners and all(id in listed for id in others):
        others = []
    jobs: dict[str, RunningJob] = {}
    for id in (*sorted(on_gpus), *others):
        if (row := rows.get(id) or plane.listed(id)) is not None:
            follows, may_await_gpus = len(jobs) < _MOST_FOLLOWED, bool(gpus) and id not in on_gpus
            jobs[id] = _running(plane, row, follows=follows, may_await_gpus=may_await_gpus)
    n_running = sum(count.running for count in counts)
    owners = sorted(counts, key=lambda count: (count.owner is None, count.owner or "", count.queue))
    return Activity(gpus, jobs, others, max(0, n_running - len(jobs)), owners if has_owners else [])


def _running(plane: NamespaceStore, row: JobRow, *, follows: bool, may_await_gpus: bool) -> RunningJob:
    summary, status = summarize(plane, row), status_of(plane, row["id"])
    metrics, progress = metrics_text(status.curves), status.progress
    if follows and (progress is None or progress.is_captured):  # the job may yield its progress
        measured = plane.followed.measured(row, _READ_SECONDS)
        progress = progress if measured.is_behind else measured.progress
    waiting = status.waiting or (gpu_wait(plane, row) if may_await_gpus else None)
    if waiting or progress is None:
        return RunningJob(summary, None, waiting or "", metrics)
    text = progress_text(replace(progress, note=None), summary.run_time)
    return RunningJob(summary, progress.fraction, text, metrics)
