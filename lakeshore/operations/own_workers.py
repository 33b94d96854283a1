"""What `why` says about the personal workers of a job's owner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lakeshore.base.text import one_line
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.takers import Takers
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.own_jobs import Ties
from lakeshore.planes.personal import member_of, own_worker_advice


def reservation(takers: Takers) -> str:
    """Return the sentence that says why shared workers do not take the job of an owner who has workers."""
    return f"Shared workers leave the job to the workers that {one_line(takers.owner or '', 64)} has started"


def absence_of(plane: Plane, row: Mapping[str, Any], takers: Takers) -> str | None:
    """Return a clause if a job waits for workers of its owner that are gone, and otherwise None."""
    if takers.has_own or takers.owner not in takers.owners.values():
        return None
    ties = Ties.in_envelope(plane.envelope(row["id"]))
    shared = [each for each in described_workers(plane, row["queue"]) if takers.include(each.worker_id)]
    reasons = [ties.against(worker.inventory) for worker in shared] or [ties.reason]
    if not all(reasons):
        return None
    text = (
        f"the job is waiting for the workers of {one_line(takers.owner or '', 64)}, which are not running. "
        f"Shared workers do not take the job, because {reasons[0]}"
    )
    if takers.owner != member_of(plane):
        return text
    return f"{text}. Cancel the job and submit it again, or {own_worker_advice(row['queue'])}"


def occupying(plane: Plane, queue: str, running: Sequence[JobRow], takers: Takers) -> list[JobRow]:
    """Return the running jobs that are on one of the `takers`, or on a GPU that one of them uses too."""
    if not takers.owners:
        return list(running)
    gpus = {
        worker.worker_id: {(worker.host, report.id) for report in worker.inventory.gpu_reports}
        for worker in described_workers(plane, queue)
    }
    wanted = {gpu for worker_id, used in gpus.items() if takers.include(worker_id) for gpu in used}

    def is_in_the_way(worker_id: str) -> bool:
        return takers.include(worker_id) or not wanted.isdisjoint(gpus.get(worker_id, ()))

    return [row for row in running if is_in_the_way(row["worker_id"] or "")]
