"""What a member can do about a queue in which no worker takes their jobs."""

from __future__ import annotations

from lakeshore.base.text import some
from lakeshore.planes.contract import Plane
from lakeshore.planes.owners import may_change, user_of
from lakeshore.planes.personal import own_worker_advice, owner_of_worker
from lakeshore.planes.workers import is_gone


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
