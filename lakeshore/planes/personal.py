"""Personal workers: a member starts them with a personal token, and they run only that member's jobs."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Mapping
from typing import Any

from lakeshore.planes.contract import Plane


def member_of(plane: Plane) -> str | None:
    """Return the user whose jobs alone a plane's workers get, or None if they get all jobs."""
    ask = getattr(plane, "_member", None)
    return None if ask is None else ask()


def allows_personal_workers(plane: Plane) -> bool:
    """Return whether a plane is the client of a member, whose server accepts that member's workers."""
    ask = getattr(plane, "_allows_personal_workers", None)
    return ask is not None and bool(ask())


def owner_of_worker(worker: Mapping[str, Any]) -> str | None:
    """Return the member who started the worker in a row of `Plane.workers`, or None if it is shared."""
    owner = worker.get("owner")
    return owner if isinstance(owner, str) else None


def own_worker_command(queue: str) -> str:
    """Return the command with which a member starts workers on this machine, in a shell or after ``%``."""
    gpus = " --gpus all --exclusive --fair" if shutil.which("nvidia-smi") else ""
    return f"lakeshore worker start {shlex.quote(queue)}{gpus} --detach"
