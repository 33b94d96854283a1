"""Compare what jobs use with what their workers have, for a submit, `why`, `doctor` and `workers`."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from lakeshore.base.gpu_reports import Condition
from lakeshore.errors import DispatchError
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.operations.takers import Takers
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import Destination, host_of
from lakeshore.planes.owners import user_of
from lakeshore.planes.requirements import Requirements, listed
from lakeshore.planes.workers import DescribedWorker, is_automatic, share_of

_FAULTS: Final = (Condition.FULL, Condition.LOST, Condition.STUCK)
_ASK_SECONDS: Final = 3.0
"""How long to wait for a control plane. The comparison is optional, so an outage must not delay much."""


def described_workers(plane: Plane, queue: str) -> list[DescribedWorker]:
    """Return the present workers of a queue that have an inventory, or none if the plane cannot say."""
    with contextlib.suppress(DispatchError):
        return capabilities(_impatient(plane)).described_workers(queue)
    return []


def _impatient(plane: Plane) -> Plane:
    remote = capabilities(plane).remote
    return plane if remote is None or remote.timeout <= _ASK_SECONDS else remote.with_timeout(_ASK_SECONDS)


def inventories_of(plane: Plane, workers: Iterable[Mapping[str, Any]]) -> dict[str, Inventory]:
    """Return the inventories for rows of `Plane.workers`, by worker id."""
    queues = sorted({worker["queue"] for worker in workers})
    return {each.worker_id: each.inventory for queue in queues for each in described_workers(plane, queue)}


def inventory_cells(inventory: Inventory | None) -> dict[str, Any]:
    """Return the columns that describe an inventory in a table of workers."""
    if inventory is None:
        return dict.fromkeys(("python", "platform", "packages", "gpus"), "")
    return {
        "python": inventory.python,
        "platform": inventory.platform,
        "packages": len(inventory.packages),
        "gpus": _gpus_cell(inventory),
    }


def _gpus_cell(inventory: Inventory) -> int | str:
    """Count a worker's GPUs, and mark the faulty ones. An exclusive worker's `gpus` are the whole pool."""
    reports = inventory.gpu_reports
    faults = [f"GPU {each.number} {each.condition}" for each in reports if each.condition in _FAULTS]
    count = len(reports or inventory.gpus)
    return f"{count} ({', '.join(faults)})" if faults else count


def destinations(plane: Plane, queue: str) -> list[Destination]:
    """Return where this process's jobs may run, or nothing if they can run in its own environment."""
    destination = host_of(plane).destination()
    if destination is not None:
        return [destination]
    workers = described_workers(plane, queue)
    alike = [worker for worker in workers if is_like_this_process(worker)]
    if len(alike) == len(workers):
        return []
    with contextlib.suppress(DispatchError):
        takers = Takers.of(_impatient(plane), queue, user_of(plane))
        if not any(takers.include(worker.worker_id) for worker in alike):
            # An automatic worker only accepts the jobs of its own environment.
            others = (worker for worker in workers if not is_automatic(worker.worker_id))
            return takers.destinations(plane, queue, others)
    return []


def is_like_this_process(worker: DescribedWorker) -> bool:
    """Return whether a worker has the packages of this process. A busy worker's report may be outdated."""
    here = current_inventory()
    there = worker.inventory
    is_shared = worker.host == socket.gethostname() and there.paths == here.paths
    return there.python == here.python and (is_shared or there.packages == here.packages)


def mismatch(needed: Requirements, places: Sequence[Destination]) -> str | None:
    """Describe how the closest place differs from a job, with the fix. Return None if any place fits."""
    if not places:
        return None
    compared = [(needed.unmet(place.inventory), place) for place in places]
    differences, place = min(compared, key=lambda pair: len(pair[0]))
    if not differences:
        return None
    return f"{place.name} has {listed(differences)}. {place.advise(differences)}"


def job_mismatch(plane: Plane, row: Mapping[str, Any]) -> str | None:
    """Describe how the workers that could run a job, or the worker that ran it, differ from the job."""
    own = capabilities(plane)
    id = row["id"]
    workers = [
        worker
        for worker in described_workers(plane, row["queue"])
        if row["worker_id"] in (None, worker.worker_id) and own.would_take(worker.worker_id, id)
    ]
    if not workers:
        return None
    needed = Requirements.in_envelope(plane.envelope(id))
    if row["worker_id"] is not None:  # the job's own error names a module that nobody has
        needed = needed._replace(packages=tuple(each for each in needed.packages if each.name))
    takers = Takers.of(plane, row["queue"], row.get("owner"))
    if row["worker_id"] is not None:
        takers = takers._replace(has_own=row["worker_id"] in takers.owners)
    places = takers.destinations(plane, row["queue"], workers)
    if any(share_of(worker.worker_id) for worker in workers):
        destination = host_of(plane).destination()
        if destination is not None:
            places = [destination]
    lacking = [place for place in places if needed.unmet(place.inventory)]
    text = mismatch(needed, lacking)
    if text is None:
        return None
    if len(lacking) < len(places):
        return f"The job is waiting for a worker that meets all of its requirements, because {text}"
    return f"The job uses a different environment: {text}"
