"""What a member, whose token cannot start a worker, can do about a queue that has none."""

from __future__ import annotations

from lakeshore.base.text import some
from lakeshore.planes.contract import Plane
from lakeshore.planes.owners import may_change
from lakeshore.planes.workers import is_gone


def advice_for_member(plane: Plane, queue: str) -> str | None:
    """Return a sentence that names the other queues with workers, or None if the caller is no member."""
    if may_change(plane, None):
        return None
    served = {worker["queue"] for worker in plane.workers() if not is_gone(worker)} - {queue}
    if not served:
        return "Ask an admin to start a worker"
    names = some([repr(name) for name in sorted(served)], 8)
    return f"Submit to a queue that has workers ({names}), or ask an admin to start a worker"
