"""Find the job or the sweep that a notebook has submitted last."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from pathlib import PureWindowsPath
from typing import Final

from lakeshore.operations.find import MAX_ROWS, Sender, own_among, rows_of, senders_of, stored_members
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.contract import Plane
from lakeshore.planes.paths import has_files_of
from lakeshore.wire.origin import Origin

_MOST_ROWS: Final = 10 * MAX_ROWS
"""How many jobs are searched. A sweep counts only once towards `MAX_ROWS`."""
_MOST_AT_ONCE: Final = 128


def latest_jobs(plane: Plane, notebook: str | None, folder: str | None) -> str | list[str] | None:
    """Return the id of a notebook's latest job, or the ids of its latest sweep, or None if it has none."""
    for senders in _submissions(plane):
        for sender in own_among(senders, notebook, folder):
            if _is_own_cell(sender.origin, folder):
                return _with_sweep(plane, sender.id)
    return None


def _submissions(plane: Plane) -> Iterator[list[Sender]]:
    """Yield the senders of recent jobs in growing batches, newest first. Most of a large sweep is skipped."""
    skipped: set[str] = set()
    rows = rows_of(plane, limit=_MOST_ROWS, **own_jobs(plane))
    ids = islice((row["id"] for row in rows if row["id"] not in skipped), MAX_ROWS)
    size = 1
    while batch := list(islice(ids, size)):
        yield senders_of(plane, batch)
        members = Members.of(listed_envelope(plane, batch[-1]))
        if members is not None:
            skipped.update(members.ids())
        size = min(4 * size, _MOST_AT_ONCE)


def _is_own_cell(origin: Origin, folder: str | None) -> bool:
    """Return whether a job with this notebook's path is neither from a namesake nor from a schedule."""
    magic_line = origin.source.partition("\n")[0]
    if not origin.source or " --cron" in magic_line:
        return False
    is_absolute = bool(PureWindowsPath(origin.path).root)  # this class reads both kinds of path
    # A job for a connected host records no machine.
    is_here = not origin.machine or has_files_of(origin.machine)
    return is_here and (is_absolute or origin.folder == folder)


def _with_sweep(plane: Plane, id: str) -> str | list[str]:
    row = plane.get(id)
    envelope = listed_envelope(plane, id)
    members = Members.of(envelope)
    if row is not None and members is not None:
        return stored_members(plane, members, row["queue"]) or [id]
    return [id] if envelope is not None and "grid" in envelope.cfg else id
