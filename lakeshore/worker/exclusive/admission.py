"""`Admission`: let a slot claim a job only if its GPU is free, so that other jobs stay in their queue."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from lakeshore.base.gpu_reports import Condition
from lakeshore.base.retry import JITTER, poll_until
from lakeshore.planes.contract import Claimed
from lakeshore.states import State
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.exclusive.idle_first import IdleFirst
from lakeshore.worker.exclusive.locks import Locks
from lakeshore.worker.exclusive.status import Status

TICK_SECONDS: Final = 0.05
"""The time between two attempts to take a lock."""
_POLL_SECONDS: Final = 0.25
"""The time between two claims. A claim cannot wait in the plane, because the GPU may be taken meanwhile."""
_IDLE_SECONDS: Final = 1.5
"""The longest rest after a claim without a job. It is well below the time for which others give way."""
_TURN_SECONDS: Final = 3.0
"""How long another worker's turn lasts. That worker may be suspended, or its plane may be unavailable."""
_DEFER_SECONDS: Final = 1.0
"""How long a worker whose GPUs are not entirely free leaves the jobs to other workers."""


class Admission:
    """Decides when one slot claims. A slot with several GPUs claims once the first of them is free."""

    def __init__(self, status: Status, keeper: Keeper, memory: Locks, idle_first: IdleFirst) -> None:
        self._keeper = keeper
        self._status = status
        self._own = [gpu.id for gpu in status.pool.own]
        self._memory = memory
        self._idle_first = idle_first
        self._job = Locks("job")
        self._wanted = Locks("wanted")
        self._turn = Locks("turn")
        self._claim = Locks("claim")
        self._free_at = math.inf  # since when the GPU has been free in another worker's turn
        self._needed_at = math.inf  # since when this worker has been leaving jobs to others
        self._rests_until = -math.inf

    def claim(self, claim: Callable[[], Claimed | None]) -> Claimed | None:
        """Call `claim` if the GPU is free, or pause briefly. After a job was returned, call `end_turn`."""
        self._claim.release()  # an invalid job does not reach the runner
        if not self._has_turn():
            time.sleep(TICK_SECONDS)
            return None
        claimed = None
        try:
            is_due = time.monotonic() >= self._rests_until
            if is_due and self._may_have_job() and not self._idle_first.gives_way():
                claimed = self._claim_alone(claim)
                if claimed is None:
                    self._idle_first.note_no_job()
                    self._rest()
        finally:
            if claimed is None:
                self.end_turn()
        if claimed is None:
            time.sleep(_POLL_SECONDS)
        else:
            self._needed_at = math.inf
        return claimed

    def end_turn(self) -> None:
        """Let other workers claim, because the job has locked or reserved its GPUs."""
        self._turn.release()
        self._claim.release()

    def _rest(self) -> None:
        """Share the polling among the free GPUs, since each member of a lab has a worker on each."""
        if self._keeper.holder is not None:  # the notebook's next cell needs this very worker
            return
        n_free = sum(not self._obstacle(gpu.id) for gpu in self._status.pool.gpus) // len(self._own)
        seconds = min((n_free - 1) * _POLL_SECONDS, _IDLE_SECONDS)
        self._rests_until = time.monotonic() + seconds * JITTER.uniform(0.7, 1.3)

    def _obstacle(self, id: str) -> Condition | None:
        if self._job.is_taken(id):
            return Condition.TAKEN
        return Condition.RESERVED if self._wanted.is_taken(id) else None

    def _has_turn(self) -> bool:
        """Report the state of the GPUs, and return whether this worker is the one that may use them now."""
        status, first = self._status, self._own[0]
        status.refresh()
        faults = status.faults
        obstacles = {id: found for id in self._own if (found := self._obstacle(id))}
        kept = dict.fromkeys(self._memory.ids, Condition.KEPT)
        status.report(status.pool.own, kept | obstacles | faults)
        if not faults.keys().isdisjoint(self._own):
            self._turn.release()
            return False
        is_next = self._turn.take(first)
        if is_next or first in obstacles:
            self._free_at = math.inf
            return first not in obstacles
        self._free_at = min(self._free_at, time.monotonic())
        return time.monotonic() >= self._free_at + _TURN_SECONDS

    def _may_have_job(self) -> bool:
        """Give way to other workers if a job would have to wait here, or would end a notebook's process."""
        if not any(self._obstacle(id) or self._memory.is_taken(id) for id in self._own):
            return True
        if not self._has_demand():
            self._needed_at = math.inf
            return False
        self._needed_at = min(self._needed_at, time.monotonic())
        time.sleep(max(0.0, self._needed_at + _DEFER_SECONDS - time.monotonic()))
        return True

    def _has_demand(self) -> bool:
        plane, queue = self._status.plane, self._status.queue
        if plane.invocations(queue, state=State.QUEUED, limit=1):
            return True
        return bool(self._status.abandoned_jobs())

    def _claim_alone(self, claim: Callable[[], Claimed | None]) -> Claimed | None:
        """Claim while no other worker of the command does, since that worker's job may need this GPU too."""
        command = self._status.pool.command
        poll_until(lambda: self._claim.take(command), time.monotonic() + _TURN_SECONDS, TICK_SECONDS / 5)
        return None if self._obstacle(self._own[0]) else claim()
