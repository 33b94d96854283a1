"""Show the space of a store, and free it by deleting jobs."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

from lakeshore.base import hooks
from lakeshore.base.text import one_line, plural, size, some
from lakeshore.errors import DispatchError, NotSupported, UnknownInvocation
from lakeshore.job_files import kept
from lakeshore.operations import post_mortems, records
from lakeshore.operations.find import rows_of
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.summary import call_of, listed_envelope
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane, ids_of
from lakeshore.planes.host_files import AgentFiles
from lakeshore.planes.hosted import host_of
from lakeshore.planes.space import KEEP_TAG, Removal, Space
from lakeshore.planes.store_names import store_of
from lakeshore.planes.unfetched import UNFETCHED_TAG
from lakeshore.states import TERMINAL

N_LARGEST: Final = 5
LARGEST_COLUMNS: Final = ("id", "job", "size", "not shared")
_FEWEST_PRUNED: Final = 125
_PRUNE_LIMIT: Final = 2000
"""The number of jobs that one call deletes. It adapts, so that a call takes about `_PRUNE_SECONDS`."""
_PRUNE_SECONDS: Final = 2.0
_PAGE_BYTES: Final = 4096
"""Less than a page of the database frees nothing on the disk."""


def space_of(plane: Plane, n_jobs: int = N_LARGEST) -> Space | None:
    """Return the space of a store, or None if the plane cannot report it."""
    try:
        return capabilities(plane).space(n_jobs)
    except NotSupported:
        return None


def space_text(space: Space) -> str:
    """Format a store's space as ``1.2 GiB, with 40.0 GiB free on its disk``."""
    if space.free_bytes is None:
        return size(space.size_bytes)
    return f"{size(space.size_bytes)}, with {size(space.free_bytes)} free on its disk"


def largest_table(plane: Plane, space: Space) -> list[dict[str, str]]:
    """Return the cells of the `LARGEST_COLUMNS` for each of the largest jobs."""
    rows = []
    for job in space.largest:
        call = one_line(call_of(listed_envelope(plane, job.id)), 60)
        cells = (job.id, call, size(job.size_bytes), size(job.own_bytes))
        rows.append(dict(zip(LARGEST_COLUMNS, cells, strict=True)))
    return rows


def delete_all(plane: Plane, ids: str | Iterable[str], *, dry_run: bool) -> Removal:
    """Delete jobs. Raise before anything is deleted if one of them is unknown or must stay."""
    wanted = list(dict.fromkeys(ids_of(ids, "ids")))
    removal = capabilities(plane).delete(wanted, dry_run=True)
    if removal.n_jobs + len(removal.refused) < len(wanted):
        unknown = next(id for id in wanted if plane.get(id) is None)
        raise UnknownInvocation(f"delete: job {unknown!r} not found, so nothing was deleted. Check the id.")
    for id, reason in removal.refused.items():
        raise DispatchError(f"delete: nothing was deleted, because job {id} {reason}")
    if dry_run:
        return removal
    # If a response is lost, the repeated request finds nothing to count.
    refused = delete(plane, wanted, dry_run=False).refused
    for id, reason in refused.items():
        raise DispatchError(f"delete: the other jobs were deleted, but job {id} {reason}")
    return removal


def delete(plane: Plane, ids: list[str], *, dry_run: bool) -> Removal:
    """Delete those of the jobs that may be deleted, with their files, and reclaim their disk space."""
    if dry_run:
        return capabilities(plane).delete(ids, dry_run=True)
    with hooks.pruning_files(plane):
        removal = capabilities(plane).delete(ids)
    _reclaim(plane, ids)
    return removal


def _reclaim(plane: Plane, deleted: Collection[str] | None = None) -> None:
    """Free the space of jobs that have just been deleted, whose ids may be known."""
    capabilities(plane).compact()
    kept.free(store_of(plane), lambda job: plane.get(job) is None, deleted)
    if host_of(plane).placement() is not None:
        with contextlib.suppress(NotSupported):  # the agent of an earlier release keeps none
            AgentFiles(plane).free()
    post_mortems.free(plane)
    records.free(plane, None if deleted is None else set(deleted))


def deleted_text(removal: Removal, *, dry_run: bool) -> str:
    """Describe the outcome of `BasePlane.delete`, with a line for each of the first jobs that stay."""
    jobs = f"{removal.n_jobs:,} {plural(removal.n_jobs, 'job')}"
    lines = [f"{id} {reason}" for id, reason in removal.refused.items()]
    if len(lines) > N_LARGEST + 1:
        lines[N_LARGEST:] = [f"{len(lines) - N_LARGEST:,} more jobs cannot be deleted either."]
    if not removal.n_jobs:
        return "\n".join([*lines, "no job would be deleted" if dry_run else "no job was deleted"])
    if dry_run:
        return "\n".join([*lines, f"{jobs} would be deleted; {size(removal.freed_bytes)} would be freed"])
    return "\n".join([*lines, f"{jobs} deleted; {size(removal.freed_bytes)} freed"])


def superseded_text(removal: Removal, *, dry_run: bool) -> str:
    """Describe the outcome of `BasePlane.drop_superseded`."""
    if not removal.n_jobs:
        return "no cell that has run again has large variables that can be deleted"
    variables = f"the variables of {removal.n_jobs:,} superseded {plural(removal.n_jobs, 'job')}"
    if dry_run:
        return f"{variables} would be deleted; {size(removal.freed_bytes)} would be freed"
    return f"{variables} were deleted; {size(removal.freed_bytes)} freed"


def prunable(plane: Plane, older_than: float, states: Collection[str] | None = None) -> Removal:
    """Return what `prune` would delete with the same arguments. An old control plane reports no bytes."""
    try:
        removal = capabilities(plane).prunable(older_than, states or TERMINAL)
    except NotSupported:
        before = time.time() - older_than
        rows = rows_of(plane, state=set(states or TERMINAL), limit=sys.maxsize)
        return Removal(sum((row["finished_at"] or before) < before for row in rows), 0, {})
    return removal if removal.freed_bytes >= _PAGE_BYTES else removal._replace(freed_bytes=0)


def prune(
    plane: Plane,
    older_than: float,
    states: Collection[str] | None = None,
    on_progress: Callable[[int], object] | None = None,
) -> Removal:
    """Delete the jobs that finished more than `older_than` seconds ago, and reclaim their disk space.

    `states` defaults to all finished states. Jobs are deleted in batches, so that workers are not blocked.
    The freed bytes are those of large data, and 0 for an old control plane.
    """
    before = space_of(plane, 0)
    deleted = 0
    limit = _FEWEST_PRUNED
    with hooks.pruning_files(plane):
        while True:
            began = time.monotonic()
            batch = plane.prune(older_than=older_than, states=states or TERMINAL, limit=limit)
            deleted += batch
            if on_progress is not None:
                on_progress(deleted)
            if batch < limit:
                break
            is_slow = time.monotonic() - began > _PRUNE_SECONDS
            limit = max(limit // 2, _FEWEST_PRUNED) if is_slow else min(2 * limit, _PRUNE_LIMIT)
    _reclaim(plane)
    if before is None:
        return Removal(deleted, 0, {})
    return Removal(deleted, max(0, before.large_bytes - capabilities(plane).space(0).large_bytes), {})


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
