"""Which of a queue's workers take the jobs of one owner. `lakeshore.planes.store.division` has the rules."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from lakeshore.operations.status import is_present
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.personal import owner_of_worker


class Takers(NamedTuple):
    """The owners of a queue's personal workers by id, and whether those of `owner` are present."""

    owner: str | None
    owners: Mapping[str, str]
    has_own: bool

    @classmethod
    def among(cls, workers: Iterable[Mapping[str, Any]], owner: str | None) -> Takers:
        """Find the takers among the rows of one queue's workers."""
        personal = [(worker, name) for worker in workers if (name := owner_of_worker(worker))]
        has_own = any(name == owner and is_present(worker, time.time()) for worker, name in personal)
        return cls(owner, {worker["worker_id"]: name for worker, name in personal}, has_own)

    @classmethod
    def of(cls, plane: Plane, queue: str, owner: str | None) -> Takers:
        """Ask a plane for the takers. Only a control plane has personal workers."""
        return cls.among(() if capabilities(plane).remote is None else plane.workers(queue), owner)

    def include(self, worker_id: str) -> bool:
        """Return whether a worker takes the owner's jobs."""
        return self.owners.get(worker_id) == (self.owner if self.has_own else None)
