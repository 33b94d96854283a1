"""List the jobs that a cell must know about before it is submitted, in one request."""

from __future__ import annotations

from typing import Final

from lakeshore.cell_jobs.reuse.earlier_cells import MOST_JOBS
from lakeshore.operations.ownership import own_jobs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.search import Listing
from lakeshore.states import State

_MOST_UNFINISHED: Final = 200
"""How many of the newest jobs are searched in each state."""


class Listings:
    """The caller's jobs in a queue, for one execution of a cell."""

    def __init__(self, plane: Plane, queue: str) -> None:
        self._plane = capabilities(plane)
        self._queue = queue
        self._unfinished: list[JobRow] | None = None

    def with_tag(self, tag: str) -> list[JobRow]:
        """Return the jobs of the same code, newest first."""
        same_code = Listing(self._queue, MOST_JOBS, tags=(tag,), **own_jobs(self._plane))
        rows, queued, running = self._plane.listings([same_code, *self._of_unfinished()])
        if not rows:  # otherwise a comparison or a question may take long enough to outdate them
            self._unfinished = queued + running
        return rows

    def unfinished(self) -> list[JobRow]:
        """Return the queued and the running jobs. A job that has just started may occur twice."""
        if self._unfinished is not None:
            return self._unfinished
        queued, running = self._plane.listings(self._of_unfinished())
        return queued + running

    def _of_unfinished(self) -> list[Listing]:
        states = (State.QUEUED, State.RUNNING)  # in this order, a job that starts meanwhile is not missed
        return [
            Listing(self._queue, _MOST_UNFINISHED, str(state), **own_jobs(self._plane)) for state in states
        ]
