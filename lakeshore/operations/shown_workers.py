"""List workers for display, so that a busy worker does not look absent."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.planes.workers import absence, is_gone
from lakeshore.states import State

_RECENT_SECONDS: Final = 5.0
_MOST_RUNNING: Final = 1000


def shown_workers(plane: Plane, queue: str | None = None) -> list[WorkerRow]:
    """Return `Plane.workers`, with a worker that holds a live lease as just seen.

    A busy worker renews its lease, but does not poll. Do not use these rows to identify a process, which
    needs the time of its last poll.
    """
    workers, now = plane.workers(queue), time.time()
    quiet = {
        worker["worker_id"]
        for worker in workers
        if worker["running"] and now - worker["seen_at"] > _RECENT_SECONDS and not is_gone(worker)
    }
    if not quiet:
        return workers
    running = plane.invocations(queue, state=State.RUNNING, limit=_MOST_RUNNING)
    busy = quiet & {row["worker_id"] for row in running if not absence(row, now)}
    return [{**worker, "seen_at": now} if worker["worker_id"] in busy else worker for worker in workers]
