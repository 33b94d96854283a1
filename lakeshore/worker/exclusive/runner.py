"""`ExclusiveRunner`: get the GPUs for a claimed job, run the job, and clear the GPUs."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from lakeshore.base.gpu_reports import Condition
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.pool import selecting
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError
from lakeshore.planes.contract import Claimed
from lakeshore.planes.schedules import NOTICE
from lakeshore.states import State
from lakeshore.wire import Envelope
from lakeshore.wire.ranks import ranks_of
from lakeshore.worker.children import gpu_use
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.children.process import ChildRunner
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.exclusive.admission import TICK_SECONDS, Admission
from lakeshore.worker.exclusive.idle_first import IdleFirst
from lakeshore.worker.exclusive.locks import Locks
from lakeshore.worker.exclusive.status import Status
from lakeshore.worker.exclusive.tenants import Tenants
from lakeshore.worker.heartbeat import CHECK_EVERY, RunningJob
from lakeshore.worker.outcome import Outcome, Reason, Stopped
from lakeshore.worker.ranks.gpus import refusal_in_pool

CLEAR_SECONDS: Final = 30.0
"""How long a job waits for the processes of an earlier job to exit, before it returns to its queue."""
_PARENTS_SECONDS: Final = 5.0
_PAUSE_SECONDS: Final = 1.0
"""How long a worker keeps a job that it cannot start. A legacy control plane offers that job again."""
_WATCH_SECONDS: Final = 0.2


class _NotStarted(Exception):
    """The job does not get its GPUs."""

    def __init__(self, reason: Reason = "release") -> None:
        self.reason = reason


class ExclusiveRunner:
    """Wraps the `ChildRunner` of one slot. `make_runner` creates that runner, given further options."""

    def __init__(
        self,
        status: Status,
        keeper: Keeper,
        make_runner: Callable[..., ChildRunner],
        is_draining: Callable[[], bool],
    ) -> None:
        self._status = status
        self._pool = status.pool
        self._keeper = keeper
        self._is_draining = is_draining
        self._tenants = Tenants()
        self._runner = make_runner(spawn=self._tenants.spawn, checks_gpus=False)
        self._idle_first = IdleFirst(status, keeper)
        self._admission = Admission(status, keeper, self._tenants.memory, self._idle_first)
        self._job = Locks("job")
        self._wanted = Locks("wanted")
        self._check_at = 0.0  # when to read the row of a waiting job
        self._lock = Lock()  # guards the tenants
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="lakeshore-gpus", daemon=True).start()

    def admit(self, claim: Callable[[], Claimed | None]) -> Claimed | None:
        """Call `claim` if this slot's GPU is free, or else pause briefly."""
        return self._admission.claim(claim)

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job on GPUs that no other job has."""
        n_ranks = ranks_of(envelope.fn)
        if n_ranks > len(self._pool.gpus):
            self._admission.end_turn()
            return refusal_in_pool(self._status.plane, job.claimed, n_ranks, len(self._pool.gpus))
        if envelope.fn.get("kind") == NOTICE:  # a notification needs no GPU
            self._admission.end_turn()
            with self._lock:
                return self._runner.run(job, envelope)
        job.deadline = math.inf  # the child's runner starts the clock
        self._check_at = time.monotonic() + CHECK_EVERY
        try:
            gpus = self._gather(job, max(n_ranks, len(self._pool.own)))
            with self._lock:
                return self._run_on(gpus, job, envelope)
        except _NotStarted as exc:
            return Stopped(exc.reason)
        finally:
            self._job.release()

    def _gather(self, job: RunningJob, n: int) -> Sequence[Gpu]:
        """Take the ``job`` locks of `n` GPUs, and return these GPUs."""
        own = self._pool.own
        try:
            if n > 1:
                return self._wait_for(job, n, own if n == len(own) else self._pool.gpus)
            if not self._job.take(own[0].id):
                raise _NotStarted
            return own
        finally:
            self._wanted.release()
            self._admission.end_turn()

    def _wait_for(self, job: RunningJob, n: int, candidates: Sequence[Gpu]) -> Sequence[Gpu]:
        """Keep new jobs off the candidates until `n` of them are free, and lock those."""
        status = self._status
        parents_at = time.monotonic() + _PARENTS_SECONDS
        while True:
            healthy = [gpu for gpu in candidates if gpu.id not in status.faults]
            if len(healthy) < n or len(self._pool.gpus) - status.n_unavailable < n:
                self._wanted.release()
                self._admission.end_turn()
                time.sleep(_PAUSE_SECONDS)
                raise _NotStarted
            if all(map(self._wanted.take, sorted(gpu.id for gpu in candidates))):
                free = [gpu for gpu in healthy if not self._job.is_taken(gpu.id)]
                chosen = sorted(free, key=self._cost)[:n]
                if len(chosen) == n and self._job.take_all(gpu.id for gpu in chosen):
                    return [gpu for gpu in candidates if gpu in chosen]
            self._admission.end_turn()
            status.report(candidates, {gpu.id: Condition.AWAITED for gpu in healthy} | status.faults)
            self._pause(job)
            status.refresh()
            if time.monotonic() >= parents_at:
                status.find_parents(job.claimed.id)
                parents_at = time.monotonic() + _PARENTS_SECONDS

    def _cost(self, gpu: Gpu) -> tuple[bool, bool, bool]:
        """Prefer idle GPUs, then the slot's own, and then those without a notebook's process."""
        is_own = any(gpu.id == own.id for own in self._pool.own)
        return gpu.id in self._status.gauge.used, not is_own, self._tenants.memory.is_taken(gpu.id)

    def _pause(self, job: RunningJob) -> None:
        """Wait for a moment. Raise `_NotStarted` if the job must stop waiting."""
        time.sleep(TICK_SECONDS)
        if self._is_draining():
            raise _NotStarted
        if time.monotonic() < self._check_at:
            return
        with contextlib.suppress(DispatchError):
            row = self._status.plane.get(job.claimed.id)
            if row is None or row["state"] != State.RUNNING or row["fence"] != job.claimed.fence:
                raise _NotStarted("lost")
        self._check_at = time.monotonic() + CHECK_EVERY

    def _run_on(self, gpus: Sequence[Gpu], job: RunningJob, envelope: Envelope) -> Outcome:
        holder = self._keeper.holder
        continues_notebook = holder is not None and holder.process == envelope.cfg.get("process")
        try:
            if not (continues_notebook and self._tenants.memory.ids):
                self._evict()
                self._move_in(job, [gpu.id for gpu in gpus])
            self._status.report(gpus, {})
            if len(gpus) > len(self._pool.own):
                self._tenants.variables = selecting(gpus) | self._threads_of_rank()
            return self._runner.run(job, envelope)
        finally:
            self._tenants.variables = {}
            self._runner.replace_used_child()
            if not self._keeps_memory():
                self._tenants.move_out()

    def _move_in(self, job: RunningJob, ids: Sequence[str]) -> None:
        """Wait until the processes of earlier jobs have left the GPUs, and check for other programs."""
        deadline = time.monotonic() + CLEAR_SECONDS
        while not self._tenants.move_in(ids):
            if time.monotonic() >= deadline:
                self._status.stuck.update(filter(self._tenants.memory.is_taken, ids))
                raise _NotStarted
            self._pause(job)
        gauge = self._status.gauge
        were_idle = gauge.idle.intersection(ids)
        gauge.measure(cleared=ids)
        if not gauge.faults.keys().isdisjoint(ids):
            raise _NotStarted
        if were_idle & gauge.used and self._idle_first.has_alternative():
            raise _NotStarted

    def _threads_of_rank(self) -> dict[str, str]:
        """Give each rank the cores of one GPU, since the workers whose GPUs it uses are idle."""
        limits = {name: os.environ.get(name, "") for name in thread_limits(2, {})}
        n_own = len(self._pool.own)
        return {name: str(max(1, int(limit) // n_own)) for name, limit in limits.items() if limit.isdecimal()}

    def _keeps_memory(self) -> bool:
        holder = self._keeper.holder
        return holder is not None and (holder.uses_gpu or gpu_use.is_used_under(holder.pid))

    def _evict(self) -> None:
        """Free the memory that this slot has kept on its GPUs since its last job."""
        if self._tenants.memory.ids:
            self._keeper.end("another job needs its GPU")
            self._tenants.move_out()

    def _watch(self) -> None:
        """Between jobs, give up a notebook's GPUs on request, even while the slot waits for its plane."""
        while not self._closed.wait(_WATCH_SECONDS):
            with self._lock:
                if self._keeper.holder is None or any(map(self._job.is_taken, self._tenants.memory.ids)):
                    self._evict()
                self._tenants.sweep()

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Do nothing, because no job may start before it has its GPUs."""

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return all `claims`, since none was sent ahead."""
        return claims

    def warm_up(self) -> None:
        """Use idle time to start the child for the next job."""
        with self._lock:
            self._runner.warm_up()

    def close(self) -> None:
        """Stop the child, and release all locks."""
        self._closed.set()
        self._status.close()
        self._admission.end_turn()
        with self._lock:
            self._runner.close()
            self._tenants.move_out()
