"""Name the workers that leave a job, because they are older than it. See `lakeshore.wire.versions`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from lakeshore.base.text import one_line, plural, some
from lakeshore.operations.status import is_present
from lakeshore.operations.takers import Takers
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.wire.envelope import version_in
from lakeshore.wire.versions import UPGRADE, WIRE_VERSION, newest_read_by, release_name


def needed_upgrade(plane: Plane, row: Mapping[str, Any], takers: Takers, *, is_quick: bool) -> str | None:
    """Return the workers to upgrade as a sentence, or None if they are not what delays a queued job.

    With `is_quick`, assume that the job is not newer than this process, which usually spares reading it.
    """
    workers = [
        worker
        for worker in plane.workers(row["queue"])
        if is_present(worker, time.time()) and takers.include(worker["worker_id"])
    ]
    if not workers or (is_quick and all(_newest(worker) >= WIRE_VERSION for worker in workers)):
        return None
    needed = version_in(plane.envelope(row["id"]) or b"")
    workers = [worker for worker in workers if capabilities(plane).would_take(worker["worker_id"], row["id"])]
    old = [worker for worker in workers if _newest(worker) < needed]
    # A worker of 0.6 or earlier that opens the store itself claims the job, and returns it with a delay.
    is_returned = (row["error"] or "").startswith("UnpackError:") and (row["not_before"] or 0.0) > time.time()
    if not old or (len(old) < len(workers) and not is_returned):
        return None
    names = [
        f"{each['worker_id']} ({one_line(each['version'], 40) or 'dreamlake-lakeshore'})" for each in old
    ]
    release = "lakeshore" if needed == 2 else f"lakeshore {release_name(needed)} or later"
    counted = plural(len(old), "worker")
    fix = f"To run it, upgrade lakeshore there with `{UPGRADE}`, and restart the {counted}"
    if len(old) < len(workers):
        fix = f"Another worker can run it, so stop the older {counted} or upgrade with `{UPGRADE}`"
    return f"the job needs a worker of {release}, so it is left by {counted} {some(names)}. {fix}"


def _newest(worker: WorkerRow) -> int:
    return newest_read_by(worker["version"])
