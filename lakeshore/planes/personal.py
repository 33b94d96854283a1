"""Personal workers: a member starts them with a personal token, and they run only that member's jobs."""

from __future__ import annotations

import shlex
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


def own_worker_command(queue: str) -> str:
    """Return the command with which a member starts workers, with or without GPUs."""
    return f"lakeshore worker start {shlex.quote(queue)} --gpus all --detach"


def own_worker_advice(queue: str) -> str:
    """Return the clause that tells a member how to start workers."""
    return f"start your own workers with `{own_worker_command(queue)}` (in a notebook, `%lakeshore …`)"
