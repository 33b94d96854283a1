"""List and release the processes that workers keep for notebooks."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.errors import NotSupported
from lakeshore.planes.base import BasePlane, capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.holders import Holder

_PLANE_SECONDS: Final = 3.0
_LOOK_SECONDS: Final = 0.1


def holders(plane: Plane, process: str | None = None) -> list[Holder]:
    """Return the workers that keep a notebook's process, or only those that keep `process`.

    An older control plane knows of none.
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
        If the plane is unavailable. A control plane or host is tried for only three seconds.
    """
    quick = _impatient(plane)
    try:
        was_kept = quick.release_holder(queue, holder, process)
    except NotSupported:
        return False
    deadline = time.monotonic() + wait
    while was_kept and time.monotonic() < deadline:
        if not any(each.worker_id == holder and each.is_released for each in holders(quick, process)):
            break
        time.sleep(_LOOK_SECONDS)
    return was_kept


def _impatient(plane: Plane) -> BasePlane:
    remote = capabilities(plane).remote
    return capabilities(plane if remote is None else remote.with_timeout(_PLANE_SECONDS))
