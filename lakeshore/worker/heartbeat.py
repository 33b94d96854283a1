"""A worker's heartbeat thread, which renews leases and stops jobs that must not continue.

A job is stopped if it was cancelled, if another worker has claimed it, if it exceeds its timeout, or if the
worker is draining and the grace period is over. Jobs keep running while the plane is unavailable. The
heartbeat also passes on the interrupts, and the requests for files, that it finds in a job's row.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable
from functools import cached_property
from queue import Empty, SimpleQueue
from typing import Final, Protocol, TypeVar

from lakeshore.base import interrupts
from lakeshore.base.locks import Lock
from lakeshore.base.retry import Backoff, retry
from lakeshore.errors import ClaimLost, DispatchError, NotSupported, PlaneUnavailable, StoreMoved
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.states import State
from lakeshore.worker.live_files.requests import FileRequests
from lakeshore.worker.outcome import Reason
from lakeshore.worker.time_limit import Saves

CHECK_EVERY: Final = 0.5
"""Seconds between two reads of a running job's row."""
WATCH_AFTER: Final = 0.5
"""Seconds after which a job is no longer too short to be measured."""
RELEASE_AFTER: Final = 5.0
"""Seconds that a draining worker waits for a stopped job function before it releases the job anyway."""
RELEASE_AT_ONCE_AFTER: Final = 1.0
"""Replaces `RELEASE_AFTER` if the worker was asked to release its jobs immediately."""
STOP_AGAIN_AFTER: Final = 5.0
"""Seconds between attempts to stop a job function that keeps running, which may be cleaning up."""
_DISTANT_SECONDS: Final = 0.1
"""If a request to a control plane takes this long, the requests for different jobs are sent concurrently."""

SUBMIT_DUE_EVERY: Final = 5.0
"""The maximum seconds between two checks for due schedules, since another process may add a schedule."""

_log = logging.getLogger("lakeshore.worker")


class CancelHandle(Protocol):
    """Stops the function of a running job.

    Attributes
    ----------
    reason : str or None
        Why the function was stopped, or None if it was not.
    in_thread : bool
        Whether the function runs in a thread of this process, and therefore cannot be killed.
    """

    reason: Reason | None
    in_thread: bool

    def drain(self) -> None:
        """Notify the function that the worker is shutting down."""

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        """Stop the function. The first reason given is kept. With `at_once`, allow no time for cleanup."""

    def interrupt(self) -> bool:
        """Raise `KeyboardInterrupt` in the function. Return False if it is too early, to be asked again."""


class RunningJob:
    """The state of a claimed job while this worker runs it.

    Attributes
    ----------
    cancel : CancelHandle or None
        Stops the job function. It is None until the function starts.
    has_checkpoint : bool
        Whether the plane has a checkpoint that this attempt saved or resumed from.
    lease_until : float
        The `time.monotonic` time until which the lease is known to be valid.
    on_check : callable or None
        Called by the heartbeat about twice a second, once the job has run for `WATCH_AFTER`.
    released : bool
        Whether the job was released while its function was still running. Its result is then ignored.
    saves : Saves or None
        In a SLURM allocation, whether this attempt has saved progress.
    is_asking : bool
        Whether a request about the job is under way.
    is_at_time_limit : bool
        Whether the job is being stopped because it has used a whole allocation.
    interrupted_at : float or None
        The time of the latest interrupt that the function was given, as the job's row has it.
    """

    def __init__(
        self,
        claimed: Claimed,
        worker_id: str,
        lease: float,
        *,
        timeout: float | None = None,
        log: bool = True,
    ) -> None:
        now = time.monotonic()
        self.claimed, self.worker_id, self.log = claimed, worker_id, log
        self.cancel: CancelHandle | None = None
        self.on_check: Callable[[], None] | None = None
        self.started_at = now
        self.timeout = math.inf if timeout is None else timeout
        self.deadline = now + self.timeout
        self.lease_until = now + lease
        self.renew_at = now + lease / 3
        self.check_at = now + CHECK_EVERY
        self.stopped_at = self.stop_sent_at = 0.0
        self.released = self.lapse_logged = self.has_checkpoint = False
        self.saves: Saves | None = None
        self.is_asking = False
        self.is_at_time_limit = False
        self.interrupted_at: float | None = None

    @cached_property
    def file_requests(self) -> FileRequests:
        """The requests of the job's owner for its files."""
        return FileRequests(self.claimed)

    @property
    def has_progress(self) -> bool:
        """Whether this attempt is known to have saved progress."""
        return self.saves is not None and self.saves.has_progress()

    @property
    def reason(self) -> Reason | None:
        """Why the job function was stopped, or None if it was not."""
        return None if self.cancel is None else self.cancel.reason


class Heartbeat(threading.Thread):
    """Monitors the running jobs of one worker, and submits the jobs of due schedules.

    Parameters
    ----------
    plane : Plane
        Its calls must not retry for long, because that would delay the heartbeats of other jobs.
    time_left : callable
        Returns the seconds until running jobs are stopped, minus infinity to stop them immediately, or None
        if the worker is not draining.
    on_stuck : callable, optional
        Called when a job is released while its function is still running.
    """

    def __init__(
        self,
        plane: Plane,
        lease: float,
        time_left: Callable[[], float | None],
        on_stuck: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(name="lakeshore-heartbeat", daemon=True)
        self._plane = plane
        self._lease, self._time_left, self._on_stuck = lease, time_left, on_stuck
        self._tick = min(CHECK_EVERY, lease / 6)
        self._jobs: set[RunningJob] = set()
        self._lock = Lock()
        self._woken: SimpleQueue[None] = SimpleQueue()  # unlike an Event, safe in nested signal handlers
        self._closed = False
        self._is_distant = False

    def watch(self, job: RunningJob) -> None:
        """Start renewing the job's lease and checking whether the job must stop, until `forget` is called."""
        with self._lock:
            self._jobs.add(job)
        if job.timeout < self._tick:
            self._woken.put(None)

    def forget(self, job: RunningJob) -> bool:
        """Stop monitoring the job. Return False if it has already been released."""
        with self._lock:
            self._jobs.discard(job)
            job.on_check = None  # it refers back to the job
            return not job.released

    def wake(self) -> None:
        """Check all jobs immediately."""
        self._woken.put(None)

    def _read_row_now(self, id: str) -> None:
        with self._lock:
            jobs = [job for job in self._jobs if job.claimed.id == id]
        for job in jobs:
            job.check_at = 0.0
            self.wake()

    def close(self) -> None:
        """Stop the thread."""
        self._closed = True
        self._woken.put(None)
        if self.is_alive() and self is not threading.current_thread():
            self.join(2 * self._tick)

    def run(self) -> None:
        """Check the jobs at every tick. This is the thread's main function."""
        interrupts.listeners.append(self._read_row_now)
        try:
            self._check_until_closed()
        finally:
            interrupts.listeners.remove(self._read_row_now)

    def _check_until_closed(self) -> None:
        pause, submits_at = self._tick, 0.0
        while not self._closed:
            with contextlib.suppress(Empty):
                self._woken.get(timeout=pause)
            pause = self._tick
            left, now = self.time_left(), time.monotonic()
            if now >= submits_at:
                submits_at = now + min(SUBMIT_DUE_EVERY, self._submit_due())
            with self._lock:
                jobs = list(self._jobs)
            for job in jobs:
                try:
                    pause = min(pause, self._check(job, left))
                except Exception:  # noqa: BLE001 - an error with one job must not stop the others' heartbeats
                    _log.exception("the heartbeat of job %s failed", job.claimed.id)

    def _submit_due(self) -> float:
        """Submit the jobs of due schedules, and return the seconds until the next one is due."""
        try:
            return capabilities(self._plane).submit_due()
        except DispatchError as exc:
            _log.debug("could not submit scheduled jobs, will retry: %s", exc)
        except Exception:  # noqa: BLE001 - the heartbeats of running jobs must continue
            _log.exception("could not submit scheduled jobs")
        return math.inf

    def time_left(self) -> float | None:
        """Return the seconds until running jobs are stopped, or None if the worker is not draining."""
        try:
            return self._time_left()
        except Exception:  # noqa: BLE001 - the worker's loop also calls `stop`, and raises its error
            return None

    def _check(self, job: RunningJob, left: float | None) -> float:
        """Do whatever is due for one job, and return the seconds until it should be checked again."""
        now = time.monotonic()
        if job.stopped_at:
            self._escalate(job, now, at_once=left == -math.inf)
        elif left is not None and left <= 0:
            self._stop_job(job, "release", now, at_once=left == -math.inf)
        elif job.is_at_time_limit:
            self._stop_job(job, "release" if job.has_progress else "timeout", now)
        elif now >= job.deadline:
            self._stop_job(job, "timeout", now)
        elif left is not None and job.cancel is not None:
            job.cancel.drain()
        if now >= job.started_at + WATCH_AFTER and (on_check := job.on_check) is not None:
            on_check()
        if not job.is_asking and now >= min(job.renew_at, job.check_at):
            self._start_asking(job, now)
        soon = self._tick
        if not job.is_asking:  # otherwise an interrupt could wait for two ticks
            soon = min(soon, job.check_at - time.monotonic())
        if job.cancel is None:
            soon = min(soon, job.timeout)
        elif not job.stopped_at:
            soon = min(soon, job.deadline - now)
        if left is not None and left > 0:
            soon = min(soon, left)
        return max(0.001, soon)

    def _start_asking(self, job: RunningJob, now: float) -> None:
        job.is_asking = True
        if self._is_distant:  # one after another, the requests for many jobs would take longer than a lease
            with contextlib.suppress(RuntimeError):  # no thread can be started
                threading.Thread(
                    target=self._ask, args=(job, now), name="lakeshore-lease", daemon=True
                ).start()
                return
        self._ask(job, now)

    def _ask(self, job: RunningJob, now: float) -> None:
        """Renew the job's lease if that is due, or else read its row."""
        began = time.monotonic()
        try:
            if now >= job.renew_at:
                self._renew(job, now)
            else:
                job.check_at = now + CHECK_EVERY
                self._check_row(job, now)
        finally:
            job.is_asking = False
        is_slow = time.monotonic() - began >= _DISTANT_SECONDS
        self._is_distant = is_slow and capabilities(self._plane).remote is not None

    def _renew(self, job: RunningJob, now: float) -> None:
        try:
            minimal.require(self._plane, "a lease", "heartbeat")
        except NotSupported:  # a claim then lasts until the job ends
            job.renew_at = job.lease_until = math.inf
            return
        # Here, NotSupported is retried, since it may come from a proxy while its server restarts.
        try:
            self._plane.heartbeat(job.claimed.id, job.worker_id, lease=self._lease, fence=job.claimed.fence)
        except ClaimLost:
            job.renew_at = math.inf
            self._check_row(job, now, lost=True)
        except DispatchError as exc:
            if now < job.lease_until:
                _log.warning("the heartbeat of job %s failed, will retry: %s", job.claimed.id, exc)
            elif not job.lapse_logged:
                job.lapse_logged = True
                _log.warning(
                    "the lease of job %s has expired, because the store or control plane is unavailable. "
                    "The job is still running here. This worker will renew the lease when the outage ends, "
                    "unless another worker claims the job first",
                    job.claimed.id,
                )
            job.renew_at = now + max(0.05, min(2.0, self._lease / 10))
        else:
            job.lease_until, job.lapse_logged = now + self._lease, False
            job.renew_at = now + self._lease / 3

    def _check_row(self, job: RunningJob, now: float, *, lost: bool = False) -> None:
        try:
            row = self._plane.get(job.claimed.id)
        except DispatchError as exc:
            _log.debug("could not read the state of job %s, will retry: %s", job.claimed.id, exc)
            if not lost:
                return
            row = None
        if row is not None and row["state"] == State.CANCELLED:
            self._stop_job(job, "cancelled", now)
        elif lost or row is None or row["state"] != State.RUNNING or row["fence"] != job.claimed.fence:
            self._stop_job(job, "lost", now)
        elif row.get("interrupted_at") not in (None, job.interrupted_at):
            self._interrupt(job, row["interrupted_at"])
        else:
            job.file_requests.notice(self._plane, row.get("tags") or ())

    def _interrupt(self, job: RunningJob, at: float) -> None:
        earlier, job.interrupted_at = job.interrupted_at, at  # first, because the function may end at once
        if job.cancel is None or not job.cancel.interrupt():
            job.interrupted_at = earlier

    def _stop_job(self, job: RunningJob, reason: Reason, now: float, *, at_once: bool = False) -> None:
        with self._lock:
            if job not in self._jobs or job.cancel is None:
                return
        if not job.stopped_at:
            job.stopped_at = job.stop_sent_at = now
        elif job.cancel.in_thread:
            return  # another exception would interrupt its clean-up; `_escalate` repeats the stop later
        job.cancel.stop(reason, at_once=at_once)

    def _escalate(self, job: RunningJob, now: float, *, at_once: bool) -> None:
        """Repeat the stop of a function that is still running, and eventually release its job."""
        cancel, reason = job.cancel, job.reason
        if cancel is None or reason is None:
            return
        if now >= job.stop_sent_at + STOP_AGAIN_AFTER:
            job.stop_sent_at = now
            cancel.stop(reason, at_once=at_once)
        patience = RELEASE_AT_ONCE_AFTER if at_once else RELEASE_AFTER
        if reason == "release" and cancel.in_thread and now >= job.stopped_at + patience:
            self.release(job)

    def release(self, job: RunningJob) -> None:
        """Release a job whose function is still running. Its result is then ignored."""
        with self._lock:
            if job not in self._jobs or job.released:
                return
            job.released = True
        try:
            self._plane.release(job.claimed.id, job.worker_id, fence=job.claimed.fence)
        except DispatchError as exc:
            _log.warning(
                "could not release job %s, so it will run again after its lease expires: %s",
                job.claimed.id,
                exc,
            )
        if self._on_stuck is not None:
            self._on_stuck()


RETRY_FOR: Final = 7 * 86400.0
"""Seconds after which the worker stops retrying an unavailable plane."""
_FIRST_PAUSE: Final = 0.05
_LONGEST_PAUSE: Final = 2.0
_LOG_EVERY: Final = 30.0

T = TypeVar("T")


def is_permanent(exc: PlaneUnavailable) -> bool:
    """Return whether the plane is permanently unavailable, because its store was moved."""
    return isinstance(exc, StoreMoved)


def retry_while_unavailable(call: Callable[[], T], what: str, give_up_reason: Callable[[], str | None]) -> T:
    """Return the result of `call`, retrying while the plane is unavailable, even after the lease has expired.

    As long as no other worker has claimed the job, an expired claim can still be renewed, written under and
    completed. A result is therefore discarded only if the plane reports that another worker has the job, or
    if this worker has to stop.

    Parameters
    ----------
    what : str
        Describes the call in messages, such as ``"saving a checkpoint of job X"``.
    give_up_reason : callable
        Called before each retry. It returns the reason to give up, or None to continue.

    Raises
    ------
    ClaimLost
        If the worker gives up, or the plane reports that the claim is lost.
    """
    started, logged_at = time.monotonic(), -_LOG_EVERY

    def check(exc: PlaneUnavailable) -> None:
        nonlocal logged_at
        now, reason = time.monotonic(), give_up_reason()
        if reason is None and now > started + RETRY_FOR:
            reason = f"the outage has lasted {RETRY_FOR / 86400:g} days"
        if reason is not None:
            raise ClaimLost(
                f"the store or control plane became unavailable while the worker was {what}. The worker "
                f"stopped retrying because {reason}. After the job's lease expires, another worker will run "
                f"the job. Last error: {exc}"
            ) from exc
        if now >= logged_at + _LOG_EVERY:
            logged_at = now
            _log.warning("%s failed, will retry: %s", what, exc)

    try:
        return call()
    except PlaneUnavailable as exc:
        check(exc)
    return retry(call, errors=PlaneUnavailable, backoff=Backoff(_FIRST_PAUSE, _LONGEST_PAUSE), on_error=check)
