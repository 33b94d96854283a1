"""`IdleFirst`: leave jobs to the workers of idle GPUs while another program uses this slot's GPU."""

from __future__ import annotations

import math
import time
from typing import Final

from lakeshore.errors import DispatchError
from lakeshore.operations.mismatch import described_workers
from lakeshore.states import State
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.exclusive.locks import Locks
from lakeshore.worker.exclusive.status import Status
from lakeshore.worker.outcome import Failed, read_job

OFFER_SECONDS: Final = 5.0
"""How long the other workers have to claim a job. One of them may first wait for its turn on its GPU."""
_MOST_LISTED: Final = 20
_UNLISTED: Final = ""
"""Stands for the jobs that are older than the listed ones."""


class IdleFirst:
    """Decides whether a slot may claim, as far as other programs are concerned.

    Only the plane knows which worker would get a job, because that depends on owners, packages and turns.
    A slot therefore gives way for a limited time, and then claims what the others have left.
    """

    def __init__(self, status: Status, keeper: Keeper) -> None:
        self._status = status
        self._keeper = keeper
        self._own = [gpu.id for gpu in status.pool.own]
        self._obstacles = Locks("job"), Locks("wanted")
        self._rivals: list[set[str]] = []  # the GPUs of each worker of the queue
        self._abandoned: list[str] = []  # the running jobs that have lost their workers
        self._surveyed_at = -math.inf
        self._due: set[str] = set()
        self._offered_at: dict[str, float] = {}  # since when the others could have claimed each job

    def gives_way(self) -> bool:
        """Return whether the slot must not claim now."""
        gauge = self._status.gauge
        if gauge.used.isdisjoint(self._own) or not gauge.idle:
            return self._stop_giving_way()
        if time.monotonic() >= self._surveyed_at + OFFER_SECONDS:
            self._survey()
        had_free_rival = self._has_free_rival()  # afterwards, that worker may be busy with a listed job
        jobs = self._jobs()
        due = jobs - {_UNLISTED}
        arrivals = due - self._due
        self._due = due
        if arrivals:
            self._find_rivals()
        has_rival = had_free_rival or self._has_free_rival()
        if (due and not has_rival) or any(map(self._continues_notebook, arrivals)):
            return self._stop_giving_way()
        now = time.monotonic()
        self._offered_at = {id: now if id in arrivals else self._offered_at.get(id, now) for id in jobs}
        times = self._offered_at.values()
        if not times:  # a claim could only get a job that arrives just now
            return True
        # A stream of new jobs must not hold up an earlier one for ever.
        return now < min(max(times) + OFFER_SECONDS, min(times) + 2 * OFFER_SECONDS)

    def note_no_job(self) -> None:
        """Record that a claim has found nothing, so that the next one does not race the other workers."""
        self._offered_at = {}

    def has_alternative(self) -> bool:
        """Return whether a worker of the queue has idle GPUs without a job."""
        self._find_rivals()
        return self._has_free_rival()

    def _stop_giving_way(self) -> bool:
        self._offered_at = {}
        return False

    def _has_free_rival(self) -> bool:
        idle = self._status.gauge.idle - self._status.stuck
        free = {id for id in idle if not any(locks.is_taken(id) for locks in self._obstacles)}
        return any(map(free.issuperset, self._rivals))

    def _find_rivals(self) -> None:
        """List the workers of this command too, because the plane does not know those that are starting."""
        status, n = self._status, len(self._own)
        pool = [gpu.id for gpu in status.pool.gpus]
        self._rivals = [set(pool[start : start + n]) for start in range(0, len(pool), n)]
        for worker in described_workers(status.plane, status.queue):
            if reports := worker.inventory.gpu_reports:
                self._rivals.append({report.id for report in reports})

    def _survey(self) -> None:
        self._find_rivals()
        self._abandoned = self._status.abandoned_jobs()
        self._surveyed_at = time.monotonic()

    def _jobs(self) -> set[str]:
        """Return the newest jobs that a claim might get."""
        rows = self._status.plane.invocations(self._status.queue, state=State.QUEUED, limit=_MOST_LISTED)
        jobs = {row["id"] for row in rows if (row.get("not_before") or 0.0) <= time.time()}
        if len(rows) == _MOST_LISTED:
            jobs.add(_UNLISTED)
        return jobs.union(self._abandoned)

    def _continues_notebook(self, id: str) -> bool:
        """Return whether a job is a cell for this slot's kept process. The other workers leave it alone."""
        holder = self._keeper.holder
        if holder is None:
            return False
        try:
            job = read_job(self._status.plane.envelope(id) or b"")
        except DispatchError:  # for example, it is another member's job
            return False
        return not isinstance(job, Failed) and job[0].cfg.get("process") == holder.process
