"""What ``%lakeshore worker start`` asks a control plane if the kernel has a personal token."""

from __future__ import annotations

import contextlib
import shlex
import socket

from lakeshore.errors import PlaneUnavailable
from lakeshore.notebook.planes import impatient
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.takers import Takers
from lakeshore.planes.contract import Plane
from lakeshore.planes.personal import member_of, own_worker_command


def is_personal(plane: Plane) -> bool:
    """Return whether a plane's workers are personal ones, or False while the plane is unavailable."""
    with contextlib.suppress(PlaneUnavailable):  # the worker waits for the plane
        return member_of(impatient(plane)) is not None
    return False


def are_known(plane: Plane, queue: str) -> bool:
    """Return whether a plane lists workers of this member, so that shared workers leave the member's jobs."""
    return Takers.of(plane, queue, member_of(plane)).has_own


def ignored_turns(plane: Plane, queue: str) -> str | None:
    """Return a warning for a member's worker without ``--gpus``, if others here take turns."""
    if not is_personal(plane):
        return None
    others = described_workers(plane, queue)
    if not any(each.host == socket.gethostname() and each.inventory.is_exclusive for each in others):
        return None
    return (
        "other workers take turns on the GPUs of this machine, but this one would use a GPU while their "
        f"jobs do. To take turns, run %lakeshore worker stop {shlex.quote(queue)}, then "
        f"%{own_worker_command(queue)}"
    )
