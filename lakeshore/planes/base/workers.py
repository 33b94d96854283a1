"""The optional methods for workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.base.core import CorePlane
from lakeshore.planes.contract import Claimed, ClaimSpec, Ended, Ending, Plane
from lakeshore.planes.holders import Holder
from lakeshore.states import State

if TYPE_CHECKING:
    from lakeshore.inventory import Inventory
    from lakeshore.planes.workers import DescribedWorker


class WorkerPlane(CorePlane):
    """The part of `BasePlane` that handles inventories, holders and batches of jobs."""

    def would_take(self, worker_id: str, inv_id: str) -> bool:
        """Return whether a worker accepts a job in its queue. Some SQLite workers accept only a subset."""
        return True

    def has_jobs_for(self, worker_id: str, queue: str) -> bool:
        """Return whether the queue contains a job that this worker accepts, even if it is not due yet."""
        return self.count(queue, State.QUEUED) > 0

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Send an inventory with the future claims of a worker, or stop doing so. This does not block."""

    def announce_worker(self, queue: str, worker_id: str) -> None:
        """Record that a worker is present, and its inventory, without claiming a job.

        This raises `NotSupported` on a control plane that is too old.
        """

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the workers of a queue that have reported an inventory, and poll for jobs or run one.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return []

    def holders(self) -> list[Holder]:
        """Return the living workers that keep a notebook's process.

        Like the next three methods, this raises `NotSupported` on a control plane that is too old.
        """
        return []

    def report_holder(self, holder: Holder) -> bool:
        """Record that a slot keeps a process, and return whether it was released. The record expires."""
        return False

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Record that a slot no longer keeps a process."""

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a slot to end a process that it keeps. Return False if it keeps no such process."""
        return False

    def end_many(
        self,
        worker_id: str,
        endings: Sequence[tuple[Claimed, Ending]],
        *,
        next: ClaimSpec | None = None,
        n: int = 1,
    ) -> Ended:
        """Complete several jobs and claim up to `n` others, in one transaction if the plane supports that.

        Each job is completed as by `ack`, `nack` or `release`, even if another completion is rejected. Like
        those methods, this one is safe to retry.

        If `n` is greater than 1, the jobs are claimed as a batch, for a worker that runs them sequentially.
        As soon as one job takes longer than a few milliseconds, the worker releases the jobs that it has not
        started, and calls `heartbeat` for the running job, which tells the plane that the job has started.
        Until then, a job in a batch is counted as queued, and an expired lease counts as neither an attempt
        nor a loss. Such a job can be cancelled. A job whose lease has expired is never claimed in a batch.

        The default implementation completes the jobs one at a time, and claims at most one job.
        """
        return end_each(self, worker_id, endings, next)


def end_each(
    plane: Plane, worker_id: str, endings: Sequence[tuple[Claimed, Ending]], next: ClaimSpec | None
) -> Ended:
    """Complete jobs one at a time with `ack`, `nack` and `release`. The last call claims the next job."""
    claims: list[Claimed | None] = []
    refused: dict[str, DispatchError] = {}
    for claimed, ending in endings:
        claim: dict[str, Any] = {"inv_id": claimed.id, "worker_id": worker_id, "fence": claimed.fence}
        following = next if claimed is endings[-1][0] else None
        try:
            if ending.verb == "ack":
                claims.append(plane.ack(**claim, result=ending.result, frame=ending.frame, next=following))
            elif ending.verb == "nack":
                failure: dict[str, Any] = {
                    "error": ending.error,
                    "retry": ending.retry,
                    "delay": ending.delay,
                }
                claims.append(plane.nack(**claim, **failure, frame=ending.frame, next=following))
            else:
                plane.release(**claim)
        except PlaneUnavailable:
            raise
        except DispatchError as exc:
            refused[claimed.id] = exc
    return Ended([job for job in claims if job is not None], refused)
