"""Find the recent runs of a cell across its edits, and what a notebook has submitted last."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import islice
from pathlib import PureWindowsPath
from typing import Final, NamedTuple

from lakeshore.base.text import one_line
from lakeshore.operations.find import MAX_ROWS, Sender, own_among, rows_of, senders_of, stored_members
from lakeshore.operations.members import Members
from lakeshore.operations.metrics import status_of
from lakeshore.operations.ownership import of_owner, own_jobs, selected_owner
from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.contract import Plane
from lakeshore.planes.paths import has_files_of
from lakeshore.wire.origin import Origin

RUNS: Final = 10
"""The default number of runs that are compared."""
SEARCHED_JOBS: Final = 1000
ONLY_RUN: Final = "the cell has no other recent run. Change a value or the code, and run the cell again"
_CELLS: Final = 20
"""The number of a notebook's cells among which `latest_runs` chooses."""
_MOST_ROWS: Final = 10 * MAX_ROWS
"""How many jobs are searched. A sweep counts only once towards `MAX_ROWS`."""
_MOST_AT_ONCE: Final = 128


class Runs(NamedTuple):
    """The recent runs of one cell. A sweep counts as one run.

    Attributes
    ----------
    ids : list of str
        The jobs, oldest first.
    n_runs, n_older : int
        The number of runs that these jobs belong to, and the number of earlier runs that were left out.
    """

    ids: list[str]
    title: str
    n_runs: int
    n_older: int


def runs_of_cell(plane: Plane, id: str, limit: int = RUNS) -> Runs | None:
    """Return a job and the latest runs of its cell, or None if no cell submitted the job."""
    anchor = next(iter(senders_of(plane, [id])), None)
    if anchor is None or not anchor.origin.source:
        return None
    row = plane.get(id)
    recent = _recent(plane, None if row is None else row.get("owner"))
    return _runs(anchor, _of_same_cell(anchor, recent), limit)


def latest_runs(plane: Plane, notebook: str | None, folder: str | None, limit: int = RUNS) -> Runs | None:
    """Return the runs of the cell that a notebook has most recently repeated, or None if it has no jobs.

    A cell with metrics is preferred, because other cells are often repeated along with it.
    """
    recent = _recent(plane, selected_owner(plane))
    remaining = [each for each in own_among(recent, notebook, folder) if each.origin.source]
    cells: list[Runs] = []
    while remaining and len(cells) < _CELLS:
        same = _of_same_cell(remaining[0], remaining)
        runs = _runs(same[0], same, limit)
        if len(same) > 1 and any(status_of(plane, each.id).curves for each in same[:2]):
            return runs
        cells.append(runs)
        taken = {each.id for each in same}
        remaining = [each for each in remaining if each.id not in taken]
    return max(cells, key=lambda runs: len(runs.ids) > 1, default=None)


def _recent(plane: Plane, owner: str | None) -> list[Sender]:
    return senders_of(plane, [row["id"] for row in rows_of(plane, limit=SEARCHED_JOBS, **of_owner(owner))])


def _of_same_cell(anchor: Sender, senders: Sequence[Sender]) -> list[Sender]:
    """Return `anchor` and the other jobs of its cell, newest first."""
    # Comparing code is slow, and many origins differ only in their execution counts.
    is_same_cell = cache(anchor.origin.is_same_cell)
    same = [each for each in senders if each.id == anchor.id or is_same_cell(replace(each.origin, cell=""))]
    return same if anchor in same else [*same, anchor]


def _runs(anchor: Sender, same: Sequence[Sender], limit: int) -> Runs:
    submissions = dict.fromkeys(each.submission for each in (anchor, *same))
    kept = set(islice(submissions, limit))
    ids = [each.id for each in reversed(same) if each.submission in kept]
    title = one_line(anchor.origin.title("Runs of the cell").removesuffix(":"), 80)
    return Runs(ids, title, len(kept), len(submissions) - len(kept))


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
