"""Which jobs a claim leaves for other workers, so that notebooks keep their processes.

- A cell is left for the holder of its kernel's process. Another worker may take it if that holder is busy,
  unless the cell needs objects that exist only there.
- A holder leaves all other jobs for a free worker that holds nothing. It does so only for a few seconds,
  because that worker may have died, or may fail to start.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.planes.holders import Holder, Wish
from lakeshore.planes.store.engine import Transaction
from lakeshore.planes.workers import DescribedWorker

FREE_SECONDS = 3.0
"""How long a holder leaves a job for a free worker."""
START_SECONDS = 10.0
"""How long a holder leaves a job for a worker that an agent has yet to start."""
_MOST_JOBS: Final = 100_000


class _Job(NamedTuple):
    """The wish of a job if it is a cell, and the monotonic time at which a claim first considered the job."""

    wish: Wish | None
    seen_at: float


class SeenJobs:
    """What the claims of one store know about the jobs that they have considered."""

    def __init__(self) -> None:
        self._jobs: dict[int, _Job] = {}  # row numbers are never reused

    def get(self, tx: Transaction, seq: int, has_cell_tag: bool | None) -> _Job:
        """Return the facts about a row. Only the envelope of a cell is read."""
        job = self._jobs.get(seq)
        if job is None:
            if has_cell_tag is None:
                has_cell_tag = tx.rows("has_cell_tag", {"seq": seq})[0].has_cell_tag
            rows = tx.rows("parent_and_envelope", {"seq": seq}) if has_cell_tag else []
            wish = Wish.in_envelope(rows[0].envelope) if rows else None
            job = remember(self._jobs, seq, _Job(wish, time.monotonic()), most=_MOST_JOBS)
        return job


@dataclass(kw_only=True)
class Affinity:
    """The decisions of one claim by `worker_id`, in a queue that has `holders`.

    Attributes
    ----------
    read_workers : callable
        Returns the present workers of the queue.
    is_in_share : callable
        Returns whether a worker accepts a row at all.
    is_outdone : callable
        Returns whether a worker leaves a row for one that has the packages that the job uses.
    """

    tx: Transaction
    worker_id: str
    holders: Sequence[Holder]
    jobs: SeenJobs
    read_workers: Callable[[], list[DescribedWorker]]
    is_in_share: Callable[[str, int], bool]
    is_outdone: Callable[[str, int], bool]

    @cached_property
    def own(self) -> Holder | None:
        """The record of the claiming worker, if it is a holder."""
        return next((holder for holder in self.holders if holder.worker_id == self.worker_id), None)

    @cached_property
    def _workers(self) -> list[DescribedWorker]:
        return self.read_workers()

    def leaves(self, seq: int, has_cell_tag: bool | None = None) -> bool:
        """Return whether the claiming worker leaves a row for another worker."""
        job = self.jobs.get(self.tx, seq, has_cell_tag)
        holder = None if job.wish is None else self._holder_for(job.wish, seq)
        if holder is not None:
            return holder.worker_id != self.worker_id
        if self.is_outdone(self.worker_id, seq):
            return True
        return self.own is not None and time.monotonic() < job.seen_at + self._patience(self.own, seq)

    def _holder_for(self, wish: Wish, seq: int) -> Holder | None:
        """Return the holder that must run a cell, or None if any worker may."""
        holder = wish.holder_among(self.holders)
        if holder is None or not self.is_in_share(holder.worker_id, seq):
            return None
        if wish.waits_for(holder):
            return holder
        if self.is_outdone(holder.worker_id, seq):
            return None
        if holder is self.own:
            return holder
        is_busy = any(worker.is_busy for worker in self._workers if worker.worker_id == holder.worker_id)
        return None if is_busy else holder

    def _patience(self, own: Holder, seq: int) -> float:
        """Return the seconds for which the claiming holder leaves a job that is not its notebook's."""
        holding = {holder.worker_id for holder in self.holders}
        has_free_worker = any(
            self.is_in_share(worker.worker_id, seq) and not self.is_outdone(worker.worker_id, seq)
            for worker in self._workers
            if not worker.is_busy and worker.worker_id not in holding
        )
        if has_free_worker:
            # A worker that was just started for this job appears late, and must still get it.
            return FREE_SECONDS if own.n_slots == 1 else START_SECONDS
        n_started = sum(
            worker.host == own.host for worker in self._workers if worker.worker_id != own.worker_id
        )
        return START_SECONDS if n_started + 1 < own.n_slots else 0.0
