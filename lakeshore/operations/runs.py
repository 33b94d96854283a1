"""Find the recent runs of a cell, across edits of the cell."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from lakeshore.base.text import one_line
from lakeshore.operations.find import Sender, own_among, rows_of, senders_of
from lakeshore.operations.metrics import status_of
from lakeshore.operations.ownership import of_owner, selected_owner
from lakeshore.planes.contract import Plane

RUNS: Final = 10
"""The default number of runs that are compared."""
SEARCHED_JOBS: Final = 1000
ONLY_RUN: Final = "the cell has no other recent run. Change a value or the code, and run the cell again"
_CELLS: Final = 20
"""The number of a notebook's cells among which `latest_runs` chooses."""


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
