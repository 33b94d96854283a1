"""Find the version of a path that a job of a sweep has kept, for `SyncQueue.fetch`."""

from __future__ import annotations

import os
from pathlib import Path

from lakeshore.outputs.entries import is_within
from lakeshore.outputs.finding import gone
from lakeshore.shipping.own_folders.layout import Area
from lakeshore.shipping.returned import state_of


def kept_version(area: str, id: str, key: str) -> Path | None:
    """Return a finished job's file, or a directory with those that it wrote there. None if it has kept none.

    Raises
    ------
    KeyNotFound
        If a kept file has been changed, as happens through its hard link in the project.
    """
    job = Area(Path(area)).job(id)
    if job is None or job.record.state == "running":
        return None
    written = {
        name: change
        for name, change in job.record.changes.items()
        if change.kind == "written" and is_within(name, key) and os.path.lexists(job.kept / name)
    }
    if not written or not (job.kept / key).exists():
        return None
    for name, change in written.items():
        if state_of(job.kept / name) != change.after:
            raise gone(id, name, job.kept / name)
    return job.kept / key
