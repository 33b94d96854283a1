"""The cell jobs that one kernel has followed, which determine the earlier jobs that it may use.

``%load_ext lakeshore`` imports this module, so it must not import the code that compares jobs.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from lakeshore.states import State

if TYPE_CHECKING:
    from lakeshore.planes.contract import JobRow
    from lakeshore.wire.origin import Origin


class CellKey(NamedTuple):
    """A cell of a notebook: the tag of its code, and the id that the front end has for it, or None."""

    tag: str
    id: object


class KernelJobs:
    """The finished and the detached jobs of one kernel.

    Attributes
    ----------
    process : str
        Tells a worker which jobs may share a process.
    inspected : dict
        For each job that the user has loaded without running its cell, the digest of each loaded variable.
    origins : dict
        The cells of the unfinished jobs that this kernel has examined, by job id.
    started : set of CellKey
        The cells that have submitted a job, or attached to one.
    agreed_at : float
        When the user last answered "yes to all", or 0 if a cell has started a new job since.
    """

    def __init__(self) -> None:
        self.process = os.urandom(8).hex()
        self.inspected: dict[str, dict[str, bytes | None]] = {}
        self.origins: dict[str, Origin] = {}
        self.started: set[CellKey] = set()
        self.agreed_at = 0.0
        self._finished_cells: dict[CellKey, str] = {}  # the last job of each, oldest first
        self._pages: dict[str, str | None] = {}
        self._finished: set[str] = set()
        self._unsuccessful: dict[CellKey, JobRow] = {}  # the last job of a cell, which the user may requeue
        self._detached: set[str] = set()
        self._unmentioned: dict[str, set[str]] = {}

    def note_detached(self, id: str, variables: Iterable[str]) -> None:
        """Record that the user has stopped waiting for a job, which may change these variables."""
        self._detached.add(id)
        self._unmentioned[id] = set(variables)

    def is_detached(self, id: str) -> bool:
        """Return whether the user has stopped waiting for a job, and has not attached to it again."""
        return id in self._detached

    def has_finished(self, id: str) -> bool:
        """Return whether this kernel has taken the result of a job."""
        return id in self._finished

    def note_loaded(self, id: str, digests: Mapping[str, bytes | None]) -> None:
        """Record variables that the user has loaded, so that running the cell still attaches to the job."""
        self.inspected.setdefault(id, {}).update(digests)
        self._unmentioned.get(id, set()).difference_update(digests)

    def note_mentioned(self, id: str) -> None:
        """Record that the user has been reminded of a job, so that `take_detached` omits it."""
        self._unmentioned.pop(id, None)

    def take_detached(self, variables: Iterable[str]) -> dict[str, list[str]]:
        """Return those of the variables that each detached job may change. A job is returned only once."""
        names = set(variables)
        found = {id: sorted(names & own) for id, own in self._unmentioned.items() if names & own}
        for id in found:
            del self._unmentioned[id]
        return found

    def note_finished(self, key: CellKey, row: JobRow) -> None:
        """Record that a cell's job has finished."""
        self._finished_cells.pop(key, None)
        self._finished_cells[key] = row["id"]
        self._finished.add(row["id"])
        self._unsuccessful.pop(key, None)
        if row["state"] != State.SUCCEEDED:
            self._unsuccessful[key] = row
        self._detached.discard(row["id"])
        self._unmentioned.pop(row["id"], None)

    def note_page(self, id: str, page: str | None) -> None:
        """Record the page that gets a job's output. None means that the user need not be told of its end."""
        self._pages[id] = page

    def unseen_job(self, key: CellKey, page: str | None) -> str | None:
        """Return a cell's last job if it was shown by another page, which may have been closed by then."""
        id = self._finished_cells.get(key)
        if id is None:  # in a notebook of a format before 4.5, each page gives the cells new ids
            of_code = (id for cell, id in reversed(self._finished_cells.items()) if cell.tag == key.tag)
            id = next(of_code, None)
        return id if id is not None and self._pages.get(id) not in (None, page) else None

    def last_job_of(self, key: CellKey) -> str | None:
        """Return the last job whose result a cell has got in this kernel."""
        return self._finished_cells.get(key)

    def may_have_candidates(self, key: CellKey) -> bool:
        """Return whether `is_candidate` may accept any job, so that listing the jobs is worthwhile."""
        return key not in self._finished_cells or key in self._unsuccessful or bool(self._detached)

    def is_candidate(self, key: CellKey, row: JobRow) -> bool:
        """Return whether a cell may use a job of the same code, if their inputs match."""
        id = row["id"]
        seen = self._unsuccessful.get(key)
        if seen is not None and seen["id"] == id and seen["finished_at"] != row["finished_at"]:
            return True  # it has been requeued
        if key in self._finished_cells:  # the user runs it again in order to get a new result
            return id in self._detached
        return id not in self._finished
