"""The worker's threads and signal handling. `lakeshore.worker.slot` claims, runs and completes the jobs.

A worker runs until its `stop` callback returns True, it receives a signal, or its plane is closed.
"""

from __future__ import annotations

import logging
import math
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from lakeshore import settings
from lakeshore.base import own_programs
from lakeshore.base.posix import handling_signals
from lakeshore.base.processes.identity import this_process
from lakeshore.errors import ClaimLost, DispatchError, NotSupported, PlaneUnavailable
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import ClaimSpec, Plane
from lakeshore.planes.default import require_own_workers
from lakeshore.planes.holders import Holder
from lakeshore.planes.store_names import store_of
from lakeshore.planes.workers import Share, has_died, id_prefix, traceable_id
from lakeshore.states import State
from lakeshore.worker import os_process
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.heartbeat import Heartbeat, RunningJob
from lakeshore.worker.options import RETRIES, Event, Rules, WorkerOptions
from lakeshore.worker.reporting.journals import Flusher
from lakeshore.worker.slot import CLAIM_WAIT, Shared, Slot

if TYPE_CHECKING:
    from lakeshore.base.gpus.pool import Pool
    from lakeshore.queues.sync import SyncQueue
    from lakeshore.worker.children.process import ChildRunner
    from lakeshore.worker.children.spawned import Spawned

PRUNE_AFTER: Final = 5.0
PRUNE_EVERY: Final = 600.0
EXPIRE_EVERY: Final = 5.0
_EXPIRE_LIMIT: Final = 1000

_log = logging.getLogger("lakeshore.worker")


def run_worker(
    q: SyncQueue,
    *,
    root: Path | str | None = None,
    registry: Mapping[str, Callable[..., Any]] | None = None,
    once: bool = False,
    poll: float = 0.05,
    retries: int = RETRIES,
    stop: Callable[[], bool] | None = None,
    allow_pickled: bool | None = None,
    runtime_policy: str = "minor",
    lease: float = 30.0,
    backoff: float = 0.0,
    concurrency: int = 1,
    isolation: Literal["inline", "process"] = "inline",
    jobs_per_process: int | None = None,
    allow_modules: Iterable[str] = (),
    code_mounts: bool = True,
    job_folders: bool = True,
    log: bool = True,
    grace: float = 30.0,
    on_event: Callable[[Event], object] | None = None,
) -> int:
    """Run the jobs of a queue until stopped.

    Anyone who can submit to the queue can run code in this worker.

    Parameters
    ----------
    q : SyncQueue
        The queue to take jobs from. It also determines the plane and the order of jobs.
    root : path, optional
        The root directory of `run.write` and `run.read`. Defaults to the working directory at startup.
    registry : dict, optional
        Functions by name. They take precedence over importing or unpickling a function.
    once : bool
        Run at most one job, and return immediately if there is none.
    poll : float
        The minimum interval between two claims while the worker is idle, in seconds.
    retries : int
        How many times to retry a failed job, unless the job sets its own `retries`. Unless you pass this
        argument, a job of ``%%lakeshore submit`` is retried only if its process has died.
    stop : callable, optional
        Called between jobs and while a job runs. Once it returns True, the worker takes no new jobs, and
        running jobs have `grace` seconds to finish.
    allow_pickled : bool, optional
        Whether to run functions that were sent by value. By default they run only on a trusted plane, or with
        a personal token, whose worker gets only the jobs of that token's user.
    runtime_policy : {"minor", "strict", "off"}
        How closely the Python version that pickled a function must match the worker's, and whether a function
        whose source has changed is rejected.
    lease : float
        Seconds after which another worker may take over a job if this worker dies.
    backoff : float
        The base delay before the third and later attempts, in seconds. With 0, jobs are retried immediately.
    concurrency : int
        The number of jobs to run at the same time.
    isolation : {"inline", "process"}
        Whether job functions run in this process, or in a reused child process whose crash does not affect
        the worker.
    jobs_per_process : int, optional
        Replace the child process after this many jobs. Requires ``isolation="process"``.
    allow_modules : list of str
        The modules whose functions may be run by reference if the plane is not trusted.
    code_mounts : bool
        Whether jobs from a control plane may run the code that they were submitted with.
    job_folders : bool
        Whether a job submitted from a notebook on this machine runs in the notebook's directory. If False,
        it runs in the worker's working directory.
    log : bool
        Whether to write each job's stdout and stderr to its log.
    grace : float
        Seconds that a running job has to finish once the worker starts draining. After that, the job is
        stopped and returned to the queue.
    on_event : callable, optional
        Called with an `Event` whenever a job starts or finishes. It may be called from another thread.

    Returns
    -------
    int
        The number of jobs that were run, regardless of their outcome.

    Raises
    ------
    ValueError
        If an option is out of range. This is raised before any job is claimed.
    TypeError
        If `q` is not a `SyncQueue`, or if `stop` or `on_event` is not callable.
    KeyboardInterrupt
        After Ctrl-C, once the worker has drained. A second Ctrl-C releases running jobs immediately.
    """
    if not hasattr(q, "plane"):
        raise TypeError(
            f"q: expected a SyncQueue, got {type(q).__name__}. Pass a queue object, as in "
            "run_worker(SyncQueue('gpu'))"
        )
    options = WorkerOptions.checked(
        root=root,
        registry=registry,
        once=once,
        poll=poll,
        retries=retries,
        stop=stop,
        allow_pickled=allow_pickled,
        runtime_policy=runtime_policy,
        lease=lease,
        backoff=backoff,
        concurrency=concurrency,
        isolation=isolation,
        jobs_per_process=jobs_per_process,
        allow_modules=allow_modules,
        code_mounts=code_mounts,
        job_folders=job_folders,
        log=log,
        grace=grace,
        on_event=on_event,
    )
    return Worker(q, options).run_until_stopped()


class Worker:
    """A worker, which consists of `concurrency` slots, a heartbeat thread and a flusher thread.

    Parameters
    ----------
    tee : callable, optional
        Receives a copy of everything that jobs print.
    on_stuck : callable, optional
        Called when a job is released while its function is still running.
    spawned : Spawned, optional
        A child process that was started in advance, for the first slot to use.
    share : Share, optional
        Which jobs the worker takes from a SQLite store. By default it takes all jobs, except that a worker in
        a kernel skips jobs that must outlive the kernel.
    on_idle : callable, optional
        Called with the worker after each claim that returned no job.
    claim_wait : float
        Seconds that an idle worker waits for a job before it checks `stop` again.
    pool : Pool, optional
        The GPUs of a worker whose jobs have their GPUs to themselves. See `lakeshore.worker.exclusive`.

    Attributes
    ----------
    drain_requested : bool
        Whether `drain` has been called, by a signal handler or from another thread.
    has_runner : Event
        Is set once an inline slot is ready, and has started its spare.
    """

    _process: os_process.ProcessToken

    def __init__(
        self,
        q: SyncQueue,
        options: WorkerOptions,
        *,
        tee: Callable[[str], object] | None = None,
        on_stuck: Callable[[], object] | None = None,
        spawned: Spawned | None = None,
        share: Share | None = None,
        on_idle: Callable[[Worker], object] | None = None,
        claim_wait: float = CLAIM_WAIT,
        pool: Pool | None = None,
    ) -> None:
        self.queue, self.options = q, options
        self.plane: Plane = q.plane
        self.tee, self.on_idle = tee, on_idle
        self._spawned = spawned
        self._pool = pool
        self._keep = settings.read().keep
        remote = capabilities(self.plane).remote
        require_own_workers(self.plane)
        spec = ClaimSpec(q.name, q.kind, q.temperature, options.lease)
        minimal.check_worker(self.plane, spec, options.backoff)
        files = None
        if remote is not None:
            from lakeshore.worker.remote import RemoteFiles  # only needed with a control plane

            files = RemoteFiles(remote, code_mounts=options.code_mounts)
        trusted = self.plane.trusted
        self.rules = Rules(
            root=options.root,
            registry=options.registry,
            allow_pickled=trusted if options.allow_pickled is None else options.allow_pickled,
            runtime_policy=options.runtime_policy,
            trusted=trusted,
            allow_modules=options.allow_modules,
            max_payload=settings.payload_limit(),
            job_folders=options.job_folders,
            is_automatic=share is not None and share.environment is not None,
            remote=files,
            store=store_of(self.plane),
            worker=this_process(),
        )
        self.flusher = Flusher()
        quick = self.plane if remote is None else remote.with_timeout(max(2.0, options.lease / 3))
        self._quick_plane = quick
        self.heartbeat = Heartbeat(quick, options.lease, self._time_left, on_stuck)
        is_file = capabilities(self.plane).path is not None
        if share is None and os_process.shell() is not None:
            share = Share()
        self.id = traceable_id(share if is_file or self.rules.is_automatic else None)
        shared = Shared(
            plane=self.plane,
            spec=spec,
            options=options,
            claim_wait=claim_wait,
            heartbeat=self.heartbeat,
            flusher=self.flusher,
            is_draining=self._is_draining,
            is_drain_requested=lambda: self.drain_requested,
            before_claim=self._expire_leases,
            on_idle=self._use_idle_time,
            report=self._report,
            end_with=self._end_with,
        )
        ids = [self.id, *(f"{self.id}.{n}" for n in range(1, options.concurrency))]
        self.slots = [Slot(shared, id, is_automatic=self.rules.is_automatic) for id in ids]
        self.drain_requested = False
        self.has_runner = threading.Event()
        self._draining_since: float | None = None
        self._at_once = False
        self._error: BaseException | None = None
        self._prune_at = time.monotonic() + PRUNE_AFTER
        self._expire_at = 0.0 if is_file else math.inf

    @property
    def executed(self) -> int:
        """The number of jobs run so far."""
        return sum(slot.executed for slot in self.slots)

    @property
    def running(self) -> list[RunningJob]:
        """The running jobs."""
        return [job for job in [slot.running for slot in self.slots] if job is not None]

    @property
    def holders(self) -> list[Holder]:
        """The slots that keep a notebook's process."""
        return [holder for holder in [slot.keeper.holder for slot in self.slots] if holder is not None]

    @property
    def has_jobs(self) -> bool:
        """Whether a job is running, or has a claim whose completion has not yet reached the plane."""
        return any(slot.has_jobs for slot in self.slots)

    def drain(self, *, at_once: bool = False) -> None:
        """Stop taking new jobs. With `at_once`, also release the running jobs."""
        self.drain_requested = True
        if self._draining_since is None:
            self._draining_since = time.monotonic()
        if at_once:
            self._at_once = True
        for job in self.running:  # the heartbeat would do this too, but it may be waiting for the plane
            if job.cancel is not None:
                job.cancel.drain()
        self.heartbeat.wake()

    def reach_time_limit(self) -> None:
        """Stop the running jobs, which have had a whole allocation. See `lakeshore.worker.time_limit`."""
        for job in self.running:
            job.is_at_time_limit = True
        self.drain()

    def release_running(self) -> None:
        """Release all jobs without waiting for their functions, because the process is about to exit."""
        for job in self.running:
            self.heartbeat.release(job)
        # A job may be about to start, or the heartbeat may be midway through a release.
        for slot in self.slots:
            slot.release_claims()

    def _is_draining(self) -> bool:
        """Return whether the worker has stopped taking new jobs. This also checks the `stop` callback."""
        stop = self.options.stop
        if self._draining_since is None and stop is not None and self._call(stop):
            self._draining_since = time.monotonic()
        return self._draining_since is not None

    def _time_left(self) -> float | None:
        if not self._is_draining():
            return None
        assert self._draining_since is not None
        return -math.inf if self._at_once else self._draining_since + self.options.grace - time.monotonic()

    def _report(self, event: Event) -> None:
        """Call `on_event`. An exception from it is logged and otherwise ignored."""
        if self.options.on_event is not None:
            try:
                self._call(self.options.on_event, event)
            except Exception:  # noqa: BLE001 - a listener must not stop the worker
                _log.exception("the on_event callback raised an exception")

    def _call(self, function: Callable[..., Any], *args: object) -> Any:
        """Call a user's callback. A process that it forks exits afterwards, instead of becoming a worker."""
        try:
            value = function(*args)
        except BaseException as exc:
            os_process.exit_if_forked(self._process, exc)
            raise
        os_process.exit_if_forked(self._process)
        return value

    @own_programs.on_main_thread()
    def run(self) -> int:
        """Run jobs in this thread and `concurrency` - 1 others until stopped. Return the number of jobs."""
        others = [
            threading.Thread(
                target=self._work_beside, args=(slot,), name=f"lakeshore-{slot.worker_id}", daemon=True
            )
            for slot in ([] if self.options.once else self.slots[1:])
        ]
        self._process = os_process.process_token()
        try:
            for thread in (self.flusher, self.heartbeat, *others):
                thread.start()
            self._work(self.slots[0], self._spawned)
        finally:
            self.drain()
            for thread in others:
                while thread.is_alive():
                    thread.join(CLAIM_WAIT)  # a signal that reaches another thread needs this one to wake up
            self.heartbeat.close()
            self.flusher.close()
        if self._error is not None:
            raise self._error
        return self.executed

    def _work_beside(self, slot: Slot) -> None:
        try:
            self._work(slot)
        except BaseException as exc:  # noqa: BLE001 - `run` raises it, once the other slots have drained
            self._end_with(exc)

    def _end_with(self, error: BaseException) -> None:
        """Drain the worker, and make `run` raise this error from another thread."""
        self._error = error
        self.drain()

    def run_until_stopped(self) -> int:
        """Call `run`. In the main thread, Ctrl-C drains the worker, and a second Ctrl-C releases its jobs."""
        main = threading.current_thread() is threading.main_thread()
        if not main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            return self.run()
        if self.tee is None and os_process.owns_the_process():
            self.tee = os_process.tee_to(sys.stderr)
        interrupted, process = False, os_process.process_token()

        def on_interrupt(signum: int, frame: object) -> None:
            nonlocal interrupted
            if os_process.process_token() != process:  # a process that a job forked inherits this handler
                signal.default_int_handler(signum, None)
            again, interrupted = interrupted, True
            self.drain(at_once=again)
            if self.running and not again:
                _log.warning(
                    "draining: taking no new jobs and waiting for %s to finish (up to %g s). To stop "
                    "waiting and return the running jobs to the queue, interrupt again (Ctrl-C)",
                    ", ".join(job.claimed.id for job in self.running),
                    self.options.grace,
                )

        with handling_signals(on_interrupt, signal.SIGINT):
            executed = self.run()
        if interrupted:
            raise KeyboardInterrupt
        return executed

    def _work(self, slot: Slot, spawned: Spawned | None = None) -> None:
        """Run the jobs of one slot. Each runner class is imported only if it is needed."""
        if self.rules.remote is not None:
            slot.wait_for(partial(self._identify, slot))
        if self._pool is not None:
            from lakeshore.worker.exclusive.runner import ExclusiveRunner
            from lakeshore.worker.exclusive.status import Status

            status = Status(self.plane, self.queue.name, slot.worker_id, self._pool)
            make_runner = partial(self._child_runner, slot.keeper)
            runner = ExclusiveRunner(status, slot.keeper, make_runner, self._is_draining)
            slot.work(runner, runner.admit)
        elif self.options.isolation == "process":
            slot.work(self._child_runner(slot.keeper, spawned=spawned))
        else:
            from lakeshore.worker.inline import InlineRunner

            make_runner = partial(self._child_runner, slot.keeper)
            once = self.options.once
            inline = InlineRunner(self.plane, self.rules, self.flusher, make_runner, tee=self.tee, once=once)
            self.has_runner.set()
            slot.work(inline)

    def _identify(self, slot: Slot) -> None:
        """Ask the control plane whether this is a personal worker, which may trust its owner's pickles."""
        from lakeshore.planes import owners, personal  # only needed with a control plane

        if not self.rules.trusted and owners.has_members(self._quick_plane):
            slot.take_turns()
        if personal.member_of(self._quick_plane) is None:
            return
        is_allowed = self.options.allow_pickled is not False
        self.rules = replace(self.rules, is_personal=True, allow_pickled=is_allowed)

    def _child_runner(self, keeper: Keeper, **options: Any) -> ChildRunner:
        from lakeshore.worker.children.process import ChildRunner

        is_inline = self._pool is None and self.options.isolation == "inline"
        return ChildRunner(
            self.plane,
            self.rules,
            self.flusher,
            keeper,
            tee=self.tee,
            once=self.options.once,
            most_jobs=self.options.jobs_per_process,
            concurrency=1 if self.options.once or is_inline else self.options.concurrency,
            is_inline=is_inline,
            queue=self.queue.name,
            **options,
        )

    def _expire_leases(self) -> None:
        """On a SQLite store, expire the leases of dead processes, so that their jobs rerun immediately."""
        if time.monotonic() >= self._expire_at:
            self._expire_at = time.monotonic() + EXPIRE_EVERY
            for id in expire_leases_of(self.plane, self.queue.name):
                _log.warning(
                    "the worker process that was running job %s has died, so the job will run again", id
                )

    def _use_idle_time(self) -> None:
        """Delete jobs that are older than ``LAKESHORE_KEEP``, and call `on_idle`."""
        if self._keep is not None and time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_EVERY
            try:
                self.plane.prune(older_than=self._keep, limit=1000)
            except PlaneUnavailable as exc:
                _log.warning("could not prune old jobs, will retry: %s", exc)
            except NotSupported as exc:
                self._keep = None
                _log.warning("LAKESHORE_KEEP has no effect on this worker: %s", exc)
        if self.on_idle is not None:
            self.on_idle(self)


def expire_leases_of(plane: Plane, queue: str, pid: int | None = None) -> list[str]:
    """Expire the leases of dead worker processes on this machine, and return the ids of their jobs.

    Each counts as a loss, as if the lease had expired by itself, and a job is not run again after three
    losses. A worker that is alive but unresponsive keeps its leases.

    Parameters
    ----------
    pid : int, optional
        A child process that the caller knows to be dead. By default, all dead processes are handled.
    """
    expired = []
    try:
        for row in plane.invocations(queue, state=State.RUNNING, limit=_EXPIRE_LIMIT):
            worker_id = str(row["worker_id"])
            if has_died(worker_id) if pid is None else worker_id.startswith(id_prefix(pid)):
                try:
                    plane.heartbeat(row["id"], worker_id, lease=0.0, fence=row["fence"])
                except ClaimLost:
                    continue  # another worker has it already
                expired.append(row["id"])
    except DispatchError as exc:  # the plane is unavailable, or this token lacks the permission
        _log.warning(
            "could not return the jobs of dead workers to the queue. Those jobs will run again after their "
            "leases expire. Reason: %s",
            exc,
        )
    return expired
