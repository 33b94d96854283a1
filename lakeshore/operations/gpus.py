"""What runs on each GPU, and why a job waits for one. The workers report this in their inventories."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from lakeshore.base.gpu_reports import USABLE, Condition, GpuReport
from lakeshore.base.text import plural
from lakeshore.operations.mismatch import described_workers
from lakeshore.planes.contract import Plane
from lakeshore.planes.requirements import Requirements
from lakeshore.planes.workers import DescribedWorker, is_gone
from lakeshore.states import State

_RESERVED: Final = "reserved for a job that needs several GPUs"
NOTES: Final[dict[str, str]] = {
    Condition.LOST: "lost by its driver, or missing from the output of nvidia-smi",
    Condition.FULL: "filled by another program",
    Condition.STUCK: "held by processes of an earlier job that do not exit",
    Condition.TAKEN: "in use by a job of another queue or store",
    Condition.RESERVED: _RESERVED,
    Condition.AWAITED: _RESERVED,
    Condition.KEPT: "holding a notebook's variables until another job needs the memory",
    Condition.UNMEASURED: "not checked for other programs, because nvidia-smi does not answer",
}
"""The words that follow "GPU 0 is". If workers report different conditions, the earlier one is shown."""
_MOST_RUNNING: Final = 1000


@dataclass(frozen=True, slots=True)
class GpuState:
    """One GPU that was given to a worker.

    Attributes
    ----------
    host, index, name : str
        The machine, the GPU's number in nvidia-smi, and its product name.
    jobs, queues : tuple of str
        The ids of the jobs that run on it, and the queues of its workers.
    note : str
        If no job runs on it, one of the `NOTES`, or "" if it is free.
    """

    host: str
    index: str
    name: str
    jobs: tuple[str, ...]
    queues: tuple[str, ...]
    note: str


class _Sighting(NamedTuple):
    """One worker's report of a GPU, and that worker's job if it runs there."""

    report: GpuReport
    queue: str
    job: str | None


def gpu_states(plane: Plane) -> list[GpuState]:
    """Return the GPUs of all workers, ordered by host and number."""
    queues = {worker["queue"] for worker in plane.workers(None) if not is_gone(worker)}
    return _states(plane, {name: described_workers(plane, name) for name in sorted(queues)})


def _states(plane: Plane, workers: Mapping[str, Sequence[DescribedWorker]]) -> list[GpuState]:
    sightings: dict[tuple[str, str], list[_Sighting]] = defaultdict(list)
    for queue, of_queue in workers.items():
        has_jobs = any(worker.is_busy and worker.inventory.gpu_reports for worker in of_queue)
        running = plane.invocations(queue, state=State.RUNNING, limit=_MOST_RUNNING) if has_jobs else []
        jobs = {row["worker_id"]: row["id"] for row in running}  # the oldest job of a batch runs first
        for worker in of_queue:
            for report in worker.inventory.gpu_reports:
                job = jobs.get(worker.worker_id) if report.condition in USABLE else None
                sightings[worker.host, report.id].append(_Sighting(report, queue, job))
    states = [_merged(host, found) for (host, _), found in sightings.items()]
    return sorted(states, key=lambda state: (state.host, len(state.index), state.index))


def _merged(host: str, sightings: Sequence[_Sighting]) -> GpuState:
    jobs = tuple(each.job for each in sightings if each.job is not None)
    queues = tuple(dict.fromkeys(each.queue for each in sightings))
    conditions = set() if jobs else {each.report.condition for each in sightings}
    note = next((text for condition, text in NOTES.items() if condition in conditions), "")
    report = sightings[0].report
    return GpuState(host, report.number, report.product, jobs, queues, note)


def gpu_wait(plane: Plane, row: Mapping[str, Any]) -> str | None:
    """Describe the GPUs that a queued job cannot get, or that a claimed job waits for. Else return None."""
    workers = described_workers(plane, row["queue"])
    if row["state"] == State.RUNNING:
        own = next((worker for worker in workers if worker.worker_id == row["worker_id"]), None)
        return None if own is None else _of_claimed(own)
    if not any(worker.inventory.is_blocked or worker.inventory.n_unavailable_gpus for worker in workers):
        return None
    clauses = _obstacles(_states(plane, {row["queue"]: workers}))
    needed = Requirements.in_envelope(plane.envelope(row["id"]))
    if needed.ranks > 1 and any(needed.waits_for_gpus(worker.inventory) for worker in workers):
        clauses = clauses or "running jobs have submitted jobs that must run first"
        return f"the job needs {needed.ranks} GPUs, but {clauses}"
    return clauses or None


def _of_claimed(worker: DescribedWorker) -> str | None:
    if all(report.condition != Condition.AWAITED for report in worker.inventory.gpu_reports):
        return None
    return (
        f"the job is waiting until enough GPUs on {worker.host} are free. No other job starts on these GPUs "
        "meanwhile"
    )


def _obstacles(states: Iterable[GpuState]) -> str:
    """Describe the GPUs that cannot be used, as in "GPUs 0, 1 on lab are filled by another program"."""
    harmless = {NOTES.get(condition, "") for condition in USABLE}
    groups: dict[tuple[str, str], list[str]] = defaultdict(list)
    for state in states:
        if state.note not in harmless:
            groups[state.host, state.note].append(state.index)
    clauses = []
    for (host, note), numbers in groups.items():
        verb = "is" if len(numbers) == 1 else "are"
        clauses.append(f"{plural(len(numbers), 'GPU')} {', '.join(numbers)} on {host} {verb} {note}")
    return ", and ".join(clauses)
