"""The workers of the cell magics on Windows, where a worker can only be a thread of the kernel."""

from __future__ import annotations

import os
import time

from lakeshore.base import hooks, posix
from lakeshore.notebook import detached_workers
from lakeshore.operations.status import is_present
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import share_of


def needs_thread(plane: Plane) -> bool:
    """Return whether the jobs are in a file on this machine, which cannot start a worker process."""
    return not hasattr(os, "fork") and capabilities(plane).path is not None


def ensure_worker(plane: Plane, queue: str) -> None:
    """Start the automatic worker for submitted jobs, unless the queue has a worker that can run them."""
    if needs_thread(plane):
        hooks.ensure_thread(plane, queue)
    else:
        detached_workers.ensure_for_submit(plane, queue)


def require_cell_worker(plane: Plane, queue: str) -> None:
    """Raise `NotSupported` if a cell's job would need a worker process on Windows. See `posix.require`."""
    if not needs_thread(plane):
        return
    now = time.time()
    if not any(share_of(row["worker_id"]) is None and is_present(row, now) for row in plane.workers(queue)):
        elsewhere = "or choose a control plane that has a worker on Linux with %lakeshore plane URL."
        posix.require("%%lakeshore run", f"Alternatively, use %%lakeshore submit, {elsewhere}")
