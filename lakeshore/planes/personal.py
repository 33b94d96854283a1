"""Personal workers: a member starts them with a personal token, and they run only that member's jobs."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Mapping
from typing import Any

from lakeshore.planes.contract import Plane


def member_of(plane: Plane) -> str | None:
    """Return the user whose jobs alone a plane's workers get, or None if they get all jobs."""
    ask = getattr(plane, "_member_name", None)
    return None if ask is None else ask()


def owner_of_worker(worker: Mapping[str, Any]) -> str | None:
    """Return the member who started the worker in a row of `Plane.workers`, or None if it is shared."""
    owner = worker.get("owner")
    return owner if isinstance(owner, str) else None


def own_worker_command(queue: str, *, has_gpus: bool | None = None) -> str:
    """Return the command with which a member starts workers. By default, it is the one for this machine."""
    if has_gpus is None:
        has_gpus = shutil.which("nvidia-smi") is not None
    gpus = " --gpus all --exclusive --fair" if has_gpus else ""
    return f"lakeshore worker start {shlex.quote(queue)}{gpus} --detach"


def own_worker_advice(queue: str, *, has_gpus: bool | None = None) -> str:
    """Return the clause that tells a member how to start workers."""
    command = own_worker_command(queue, has_gpus=has_gpus)
    return f"start your own workers with `{command}` (in a notebook, `%lakeshore …`)"
