"""The old jobs that a prune keeps, because a project has only a placeholder for one of their files."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Collection, Iterator

from lakeshore.base.text import plural, some
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable
from lakeshore.operations.find import rows_of
from lakeshore.operations.ownership import own_jobs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import KEEP_TAG
from lakeshore.planes.unfetched import UNFETCHED_TAG
from lakeshore.states import TERMINAL


def unfetched_jobs(plane: Plane, older_than: float, states: Collection[str] | None) -> list[JobRow]:
    """Return the jobs of the selected owner that only the tag `UNFETCHED_TAG` saves from a prune."""
    before = time.time() - older_than
    try:
        rows = list(rows_of(plane, tags=[UNFETCHED_TAG], limit=sys.maxsize, **own_jobs(plane)))
    except NotSupported:  # the plane has no tags
        return []
    ended = [row for row in rows if row["state"] in (states or TERMINAL) and KEEP_TAG not in row["tags"]]
    return [row for row in ended if (row["finished_at"] or before) <= before]


def kept_text(rows: list[JobRow], *, command: str = "lakeshore") -> str:
    """Say which jobs stay, why, and how to free their space."""
    jobs = [f"{row['id']} of {row['owner']}" if row.get("owner") else row["id"] for row in rows]
    return (
        f"keeping {len(rows):,} {plural(len(rows), 'job')} with files that a project only has placeholders "
        f"for: {some(jobs)}. Such a job can be pruned once its owner has fetched the files or deleted the "
        f"placeholders. To give up the files, run: {command} tag JOB --remove {UNFETCHED_TAG}"
    )


@contextlib.contextmanager
def sparing(plane: Plane, rows: list[JobRow]) -> Iterator[None]:
    """Protect jobs during the block if the plane is a server that only knows the tag `KEEP_TAG`."""
    own = capabilities(plane)
    ids = [row["id"] for row in rows]
    if not ids or own.remote is None or _is_spared(plane, ids[0]):
        yield
        return
    tagged = []
    try:
        for id in ids:
            own.tag(id, add=[KEEP_TAG])
            tagged.append(id)
        yield
    finally:
        for id in tagged:
            with contextlib.suppress(DispatchError):  # the job then merely stays
                own.tag(id, remove=[KEEP_TAG])


def _is_spared(plane: Plane, id: str) -> bool:
    try:
        return not capabilities(plane).delete([id], dry_run=True).n_jobs
    except PlaneUnavailable:
        raise
    except DispatchError:  # a worker's token may prune, but it may neither ask this nor change tags
        return True
