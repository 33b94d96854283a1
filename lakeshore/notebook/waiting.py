"""What the magics say and do before and after they wait for jobs."""

from __future__ import annotations

import contextlib
import time
from typing import Final

from lakeshore.notebook import detached_workers, job_refs
from lakeshore.operations.saving import is_cell, saving_of
from lakeshore.operations.summary import is_resumable_call
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import absence
from lakeshore.states import TERMINAL, State

_WORKER_SECONDS: Final = 1.0
"""The interval between checks of whether a cell's job has a worker."""


def last_save(plane: Plane, id: object) -> str:
    """Return when an unfinished job was last saved, such as "saved 2 min ago", or else ""."""
    row = None
    if isinstance(id, str):
        with contextlib.suppress(ValueError):  # the user has assigned another text to `_lakeshore`
            row = plane.get(id)
    if row is None:
        return ""
    return saving_of(plane, row, is_resumable_call=is_resumable_call(plane, row["id"])).text(row)


def wait_with_workers(plane: Plane, ids: list[str]) -> None:
    """Wait for jobs. Like a cell under ``run``, start the automatic worker whenever such a cell lacks one."""
    unfinished = list(ids) if capabilities(plane).path is not None else []
    due_at = 0.0

    def ensure_worker() -> None:
        nonlocal due_at
        while unfinished and time.monotonic() >= due_at:
            row = plane.get(unfinished[0])
            if row is None or row["state"] in TERMINAL or not is_cell(row):
                del unfinished[0]
                continue
            due_at = time.monotonic() + _WORKER_SECONDS
            if row["state"] == State.QUEUED or absence(row, time.time()):
                detached_workers.ensure(plane, row["queue"])

    with job_refs.interruptible(plane, ids):
        job_refs.outcomes_of(plane, ids, results=False, on_wake=ensure_worker)


def after_waiting(plane: Plane, ids: list[str]) -> None:
    """Bring back the files of finished jobs, and warn if their results have nearly filled the disk."""
    from lakeshore.notebook.space import warn_if_low

    job_refs.bring_back_files(plane, ids)
    warn_if_low(plane, has_grown=True)
