"""`ExclusiveRunner`: get the GPUs for a claimed job, run the job, and clear the GPUs."""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

import psutil

from lakeshore import settings
from lakeshore.base import own_copy
from lakeshore.base.gpu_reports import Condition
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.pool import selecting
from lakeshore.base.locks import Lock
from lakeshore.base.retry import JITTER, poll_until
from lakeshore.errors import DispatchError
from lakeshore.operations.mismatch import described_workers
from lakeshore.planes.contract import Claimed
from lakeshore.planes.schedules import NOTICE
from lakeshore.states import State
from lakeshore.wire import Envelope
from lakeshore.wire.ranks import ranks_of
from lakeshore.worker.children import gpu_use
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.children.process import ChildRunner
from lakeshore.worker.children.spawned import Spawned
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.exclusive import leftovers
from lakeshore.worker.exclusive.leftovers import Family
from lakeshore.worker.exclusive.status import Locks, Status
from lakeshore.worker.heartbeat import CHECK_EVERY, RunningJob
from lakeshore.worker.outcome import Failed, Outcome, Reason, Stopped, read_job
from lakeshore.worker.ranks.environment import refusal_in_pool

CLEAR_SECONDS: Final = 30.0
"""How long a job waits for the processes of an earlier job to exit, before it returns to its queue."""
_PARENTS_SECONDS: Final = 5.0
_PAUSE_SECONDS: Final = 1.0
"""How long a worker keeps a job that it cannot start. A legacy control plane offers that job again."""
_WATCH_SECONDS: Final = 0.2
_GUARD: Final = """\
trap '' HUP INT TERM
while read -r family; do set -- "$@" "$family"; done
{command}
"""
"""A script that inherits the locks, reads the names of families, and ends them when its input is closed."""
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
OFFER_SECONDS: Final = 5.0
"""How long the other workers have to claim a job. One of them may first wait for its turn on its GPU."""
_MOST_LISTED: Final = 20
_UNLISTED: Final = ""
"""Stands for the jobs that are older than the listed ones."""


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


class Tenants:
    """Starts a slot's children. If the worker is killed, a guard keeps the locks until it has ended them.

    Attributes
    ----------
    variables : dict
        The environment variables that new children get, in place of any others with those names.
    """

    def __init__(self) -> None:
        self.variables: dict[str, str] = {}
        self.memory = Locks("memory")
        self._children: dict[Family, subprocess.Popen[bytes]] = {}
        self._guard: subprocess.Popen[bytes] | None = None

    def spawn(
        self, concurrency: int = 1, hash_seed: str | None = None, variables: Mapping[str, str] | None = None
    ) -> Spawned:
        """Start a child, like `Spawned`."""
        token = os.urandom(8).hex()
        variables = {**(variables or {}), **self.variables, leftovers.VARIABLE: token}
        spawned = Spawned(concurrency, hash_seed, variables)
        pid = spawned.process.pid
        family = Family(pid, psutil.Process(pid).create_time(), token)
        self._children[family] = spawned.process
        self._tell_guard([family])
        return spawned

    def move_in(self, ids: Collection[str]) -> bool:
        """Lock the memory of these GPUs. Return False if the processes of another slot still have it."""
        if self._guard is not None:
            return True
        if not self.memory.take_all(ids):
            return False
        self._start_guard(self._children)
        return True

    def move_out(self) -> None:
        """End what the exited children have left, and unlock the memory once all of that has exited."""
        survivors = self.sweep()
        self._dismiss_guard()
        if survivors:  # for example, a process that hangs in the driver
            guard = self._start_guard(survivors)
            self._guard = None
            threading.Thread(target=guard.communicate, name="lakeshore-guard", daemon=True).start()
        self.memory.release()

    def sweep(self) -> list[Family]:
        """End what the exited children have left, and return their families if any process survives."""
        ended = [family for family, child in self._children.items() if child.poll() is not None]
        if not ended:
            return []
        is_clear = leftovers.end(ended)
        for family in ended:
            del self._children[family]
        return [] if is_clear else ended

    def _start_guard(self, families: Collection[Family]) -> subprocess.Popen[bytes]:
        import_path = os.pathsep.join(filter(os.path.isabs, sys.path))
        with own_copy.last_command(leftovers) as command:
            self._guard = subprocess.Popen(  # noqa: S603 - a fixed script
                ["/bin/sh", "-c", _GUARD.format(command=command.text), sys.executable],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=(*self.memory.descriptors, *command.descriptors),
                cwd="/",
                env=settings.without_token() | {"PYTHONPATH": import_path},
                start_new_session=True,
            )
        self._tell_guard(families)
        return self._guard

    def _tell_guard(self, families: Collection[Family]) -> None:
        if self._guard is not None and self._guard.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # somebody has killed the guard
                self._guard.stdin.write("".join(f"{family.name}\n" for family in families).encode())

    def _dismiss_guard(self) -> None:
        guard, self._guard = self._guard, None
        if guard is not None:
            with guard:
                guard.kill()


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
