"""List and release the processes that workers keep for notebooks."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.errors import NotSupported
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.deadline import call_within
from lakeshore.planes.holders import Holder

_PLANE_SECONDS: Final = 3.0
_LOOK_SECONDS: Final = 0.1


def holders(plane: Plane, process: str | None = None) -> list[Holder]:
    """Return the workers that keep a notebook's process, or only those that keep `process`.

    A legacy control plane knows of none.
    """
    try:
        found = capabilities(plane).holders()
    except NotSupported:
        return []
    return [holder for holder in found if process in (None, holder.process)]


def release(plane: Plane, queue: str, holder: str, process: str, *, wait: float = 0.0) -> bool:
    """Make the worker slot `holder` end a notebook's process. Return whether it kept that process.

    A running cell finishes first. A cell that is submitted afterwards gets a new process.

    Parameters
    ----------
    wait : float
        The longest time to wait until the process has ended, in seconds.

    Raises
    ------
    DispatchError
        If the plane is unavailable, or does not respond within three seconds more than `wait`.
    """
    own = capabilities(plane)
    if own.remote is not None:
        own = capabilities(own.remote.with_timeout(_PLANE_SECONDS))
    deadline = time.monotonic() + wait

    def is_ending() -> bool:
        return any(each.worker_id == holder and each.is_released for each in holders(own, process))

    def ask() -> bool:
        was_kept = own.release_holder(queue, holder, process)
        while was_kept and time.monotonic() < deadline and is_ending():
            time.sleep(_LOOK_SECONDS)
        return was_kept

    try:
        return call_within(wait + _PLANE_SECONDS, ask)
    except NotSupported:
        return False
