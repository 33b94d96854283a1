"""Which of a queue's workers take the jobs of one owner. `lakeshore.planes.store.division` has the rules."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from lakeshore.base.text import some
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.hosted import Destination
from lakeshore.planes.owners import may_change, user_of
from lakeshore.planes.personal import member_of, own_worker_advice, owner_of_worker
from lakeshore.planes.requirements import worker_advice
from lakeshore.planes.workers import DescribedWorker, is_gone


class Takers(NamedTuple):
    """The owners of a queue's personal workers by id, and whether those of `owner` are present."""

    owner: str | None
    owners: Mapping[str, str]
    has_own: bool

    @classmethod
    def among(cls, workers: Iterable[Mapping[str, Any]], owner: str | None) -> Takers:
        """Find the takers among the rows of one queue's workers."""
        personal = [(worker, name) for worker in workers if (name := owner_of_worker(worker))]
        has_own = _has_present([worker for worker, name in personal if name == owner])
        return cls(owner, {worker["worker_id"]: name for worker, name in personal}, has_own)

    @classmethod
    def of(cls, plane: Plane, queue: str, owner: str | None) -> Takers:
        """Ask a plane for the takers. Only a control plane has personal workers, unless it is an agent."""
        has_members = capabilities(plane).remote is not None and agent_url(plane) is None
        return cls.among(plane.workers(queue) if has_members else (), owner)

    def include(self, worker_id: str) -> bool:
        """Return whether a worker takes the owner's jobs."""
        return self.owners.get(worker_id) == (self.owner if self.has_own else None)

    def destinations(self, plane: Plane, queue: str, workers: Iterable[DescribedWorker]) -> list[Destination]:
        """Return the takers among `workers` as places where jobs run, with the advice for the caller."""
        workers = [worker for worker in workers if self.include(worker.worker_id)]
        if not self.has_own and self.owner is not None and self.owner == member_of(plane):
            return [_shared_destination(worker, queue) for worker in workers]
        return [Destination(f"worker {each.worker_id}", each.inventory, worker_advice) for each in workers]


def _has_present(workers: list[Mapping[str, Any]]) -> bool:
    if not workers:
        return False
    from lakeshore.operations.status import is_present  # most submits do not need it

    return any(is_present(worker, time.time()) for worker in workers)


def _shared_destination(worker: DescribedWorker, queue: str) -> Destination:
    """Return a shared worker for a member, who cannot install anything there."""
    there = "" if worker.host == socket.gethostname() else f"log in to {worker.host} and "
    advice = f"To use your own Python and packages, {there}{own_worker_advice(queue)}"
    return Destination(f"the shared worker {worker.worker_id}", worker.inventory, lambda _: advice)


def advice_for_member(plane: Plane, queue: str) -> str | None:
    """Return a sentence that names the other queues with workers, or None if the caller is no member."""
    if may_change(plane, None):
        return None
    usable = (worker for worker in plane.workers() if owner_of_worker(worker) in (None, user_of(plane)))
    served = {worker["queue"] for worker in usable if not is_gone(worker)} - {queue}
    start = own_worker_advice(queue)
    if not served:
        return start[0].upper() + start[1:]
    names = some([repr(name) for name in sorted(served)], 8)
    return f"Submit to a queue that has workers ({names}), or {start}"
