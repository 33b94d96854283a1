"""A worker's slot, which claims jobs, runs them in turn, and completes them in the commit of its next claim.

An error in a job is recorded as the job's outcome. If the plane is unavailable, the slot waits for it.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple, Protocol

from lakeshore import settings, wire
from lakeshore.base.gpu_reports import GpuReport
from lakeshore.base.gpus import Assignment, devices
from lakeshore.base.locks import Lock
from lakeshore.base.patching import tolerating
from lakeshore.base.retry import Backoff, poll_until
from lakeshore.errors import ClaimLost, DispatchError, PlaneUnavailable
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.planes import minimal
from lakeshore.planes.base import capabilities, end_each
from lakeshore.planes.contract import CHECKPOINT_SUFFIX, Claimed, ClaimSpec, Ended, Ending, Plane
from lakeshore.planes.owners import FAIR
from lakeshore.states import State
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.resumable import resumes
from lakeshore.worker import lost_work, time_limit
from lakeshore.worker.batching import Batching
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.heartbeat import Heartbeat, RunningJob, is_permanent, retry_while_unavailable
from lakeshore.worker.notebook_names import notebook_in
from lakeshore.worker.options import DefaultRetries, Event, WorkerOptions
from lakeshore.worker.os_process import shell
from lakeshore.worker.outcome import (
    NO_OPTIONS,
    PROCESS_DIED,
    CannotRun,
    Done,
    Failed,
    Outcome,
    Stopped,
    earlier_attempts,
    ending,
    failed,
    read_job,
)
from lakeshore.worker.reporting import positions, remembered
from lakeshore.worker.reporting.journals import Flusher, write_result

CLAIM_WAIT: Final = 0.5
"""Seconds that an idle worker waits for a job before it checks `stop` again."""
_HEAD_START: Final = 0.005
"""The seconds that the flusher leaves a due batch to the slot, whose commit also claims the next jobs."""
_PROBE_SECONDS: Final = 3.0
"""The timeout of one probe of an unavailable control plane. The worker checks for a drain between probes."""
_log = logging.getLogger("lakeshore.worker")
_DETECT_SECONDS: Final = 2.0


class Runner(Protocol):
    """Runs the job functions of one slot, either in this process or in a child process."""

    def run(self, job: RunningJob, envelope: wire.Envelope) -> Outcome:
        """Run one job function and return its outcome.

        Raises
        ------
        ClaimLost
            If a frame was rejected.
        CannotRun
            If this runner cannot run any function.
        """

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Accept the waiting jobs, which may then start without pauses. `run` is still called for each."""

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return the `claims` that have not started, and prevent them from starting until `run` is called."""

    def warm_up(self) -> None:
        """Use idle time to prepare for the next job.

        Raises
        ------
        CannotRun
            If this runner cannot run any function.
        """

    def close(self) -> None:
        """Release the resources that are kept between jobs."""


Admit = Callable[[Callable[[], Claimed | None]], Claimed | None]
"""A function that decides when a slot claims. It either makes the given claim, or pauses and returns None."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shared:
    """What the slots of a worker share, and the callbacks by which they reach it."""

    plane: Plane
    spec: ClaimSpec
    options: WorkerOptions
    claim_wait: float
    heartbeat: Heartbeat
    flusher: Flusher
    is_draining: Callable[[], bool]
    is_drain_requested: Callable[[], bool]  # unlike `is_draining`, it ignores the `stop` callback
    before_claim: Callable[[], None]
    on_idle: Callable[[], None]
    report: Callable[[Event], None]
    end_with: Callable[[BaseException], None]


class _Finished(NamedTuple):
    """A job that has run, and the completion to send to the plane."""

    claimed: Claimed
    end: Ending
    name: str
    seconds: float
    has_checkpoint: bool
    is_interrupted: bool


class Slot:
    """Runs one job at a time. A worker has `concurrency` slots.

    Short jobs are claimed in batches, and are completed together in the commit that claims the next batch. If
    a job turns out to be long, the flusher thread sends the completions of the jobs before it, and releases
    the jobs behind it. `lakeshore.worker.batching` decides what is short, and how large a batch is.

    Attributes
    ----------
    running : RunningJob or None
        The job whose function is running.
    keeper : Keeper
        Keeps the process of a notebook's cells between them.
    """

    _runner: Runner
    _admit: Admit | None = None

    def __init__(self, shared: Shared, worker_id: str, *, is_automatic: bool) -> None:
        self._shared = shared
        self._remote = capabilities(shared.plane).remote
        self.worker_id = worker_id
        self.executed = 0
        self._inventory = InventoryReport(shared.plane, worker_id)
        self.keeper = Keeper(shared.plane, shared.spec.queue, worker_id, is_automatic=is_automatic)
        self.running: RunningJob | None = None
        self._lock = Lock()  # guards the waiting and finished jobs; held while they are sent
        self._waiting: deque[Claimed] = deque()
        self._begun: Claimed | None = None  # set from the preparation of a job until it has finished
        self._finished: list[_Finished] = []
        self._batching = Batching(shared.spec.lease)
        self._spec = shared.spec
        self._taken_at = self._began_at = 0.0
        self._start_by: dict[str, float] = {}  # when each job of a batch must start, earliest first
        self._together = False  # whether the waiting jobs were claimed as a batch
        self._unmarked = False  # whether the plane has yet to learn that the running job has started

    def work(self, runner: Runner, admit: Admit | None = None) -> None:
        """Run jobs until the worker drains. With `once`, run at most one.

        With `admit`, every claim goes through that function, which also reports the slot's inventory.
        """
        shared = self._shared
        self._runner = runner
        self._admit = admit
        try:
            while True:
                if not self._waiting:
                    if shared.is_draining():
                        return
                    self._claim()
                if shared.is_drain_requested():  # possibly during the claim
                    self._send(release=True)
                claimed = self._begin_next()
                if claimed is not None:
                    self.executed += 1
                    self._begun = claimed
                    self._finish(self._run_job(claimed))
                    self._begun = None
                if shared.options.once:
                    return
        finally:
            self._send(release=True, retrying=False)
            for claimed in self._waiting:
                _log.warning(
                    "could not release job %s back to the queue. Another worker can run it after its lease "
                    "expires",
                    claimed.id,
                )
            self._inventory.close()
            self.keeper.end("the worker is stopping")
            self._runner.close()
            if self._remote is not None:
                self._remote.hand_back(shared.spec.queue, self.worker_id)

    def take_turns(self) -> None:
        """Replace the default order with the one in which owners take turns. Without owners, they agree."""
        if self._spec.kind == "fifo":
            self._spec = replace(self._spec, kind=FAIR)

    def _claim(self) -> None:
        """Wait for one job."""
        shared, spec = self._shared, self._spec
        wait = 0.0 if shared.options.once else shared.claim_wait
        began = time.monotonic()
        claim = partial(
            shared.plane.claim,
            spec.queue,
            self.worker_id,
            kind=spec.kind,
            temperature=spec.temperature,
            lease=spec.lease,
        )
        try:
            shared.before_claim()
            if self._admit is None:
                self._inventory.update()
                claimed = claim(wait=wait)
            else:
                claimed = self._admit(partial(claim, wait=0.0))
        except PlaneUnavailable as exc:
            self._wait_for_plane(exc)
            return
        if claimed is not None:
            with self._lock:
                self._taken_at = self._began_at = time.monotonic()
                self._together = False
                self._waiting.append(claimed)
        elif wait:
            self.keeper.note_idle()
            self._runner.warm_up()
            shared.on_idle()
            early = shared.options.poll - (time.monotonic() - began)
            if early > 0:  # the plane returned without waiting
                time.sleep(min(early, CLAIM_WAIT))

    @property
    def has_jobs(self) -> bool:
        """Whether the slot has claims that have not yet been completed in the plane."""
        return self.running is not None or bool(self._finished or self._waiting)

    def release_claims(self) -> None:
        """Release all claims from another thread, even of running jobs, before the process exits."""
        for claimed in filter(None, (self._begun, *self._waiting.copy())):
            with contextlib.suppress(ClaimLost, DispatchError):  # already completed, or left to expire
                self._shared.plane.release(claimed.id, self.worker_id, fence=claimed.fence)

    def _begin_next(self) -> Claimed | None:
        with self._lock:
            self._began_at = time.monotonic()
            if not self._waiting:
                return None
            claimed, self._unmarked = self._waiting.popleft(), self._together
            if self._together:
                self._start_by.pop(claimed.id, None)
                self._shared.flusher.at(self, self._began_at + self._batching.window)
            return claimed

    def wait_for(self, request: Callable[[], None]) -> None:
        """Repeat a request while the plane is unavailable, unless the worker drains."""
        while not self._shared.is_draining():
            try:
                request()
            except PlaneUnavailable as exc:
                self._wait_for_plane(exc)
            else:
                return

    def _wait_for_plane(self, exc: PlaneUnavailable) -> None:
        shared = self._shared
        if shared.options.once or is_permanent(exc):
            raise exc
        shared.report(Event("plane_away", queue=shared.spec.queue, detail=str(exc)))
        plane = shared.plane if self._remote is None else self._remote.with_timeout(_PROBE_SECONDS)
        backoff = Backoff(0.5, 30.0)
        while not shared.is_draining():
            poll_until(shared.is_draining, time.monotonic() + backoff.next_pause(), CLAIM_WAIT)
            try:
                plane.get("probe")  # the only read that every control plane supports
            except PlaneUnavailable as again:
                if is_permanent(again):
                    raise
                _log.debug("the store or control plane is still unavailable: %s", again)
            else:
                shared.report(Event("plane_back", queue=shared.spec.queue))
                return

    def _run_job(self, claimed: Claimed) -> _Finished:
        """Run a claimed job, and decide how to complete it."""
        shared, options = self._shared, self._shared.options
        began = time.monotonic()
        job_options, losses, name = NO_OPTIONS, 0, ""
        cfg: JobConfig = {}
        is_resumable = False
        try:
            outcome: Outcome | None
            job = read_job(claimed.envelope)
            if isinstance(job, Failed):
                outcome = job
            else:
                envelope, job_options = job
                cfg = envelope.cfg
                log = options.log and job_options.log
                outcome = None
                if envelope.content and capabilities(shared.plane).content_store is None:
                    reason = "this worker's plane has no content store, so the job waits for another worker"
                    outcome = Failed("ContentError", reason, is_left=True)
                elif claimed.attempt > 1:
                    losses, outcome = self._check_earlier_attempts(claimed, log=log)
                if options.on_event is not None:
                    name = envelope.name[:200]
                if outcome is None:
                    if options.on_event is not None:
                        shared.report(Event("started", claimed.id, claimed.queue, claimed.attempt, name))
                    self.keeper.make_room(envelope)
                    self.running = RunningJob(
                        claimed, self.worker_id, options.lease, timeout=job_options.timeout, log=log
                    )
                    shared.heartbeat.watch(self.running)
                    if claimed.fence > 1 and log:
                        self._name_lost_work(claimed, envelope)
                    outcome = self._runner.run(self.running, envelope)
                    is_resumable = resumes(envelope.fn)
                    if self.running.is_at_time_limit:
                        outcome = _at_time_limit(self.running, outcome)
        except ClaimLost:
            outcome = Stopped("lost")
        except CannotRun:
            self._forget_running()
            shared.plane.release(claimed.id, self.worker_id, fence=claimed.fence)
            raise
        except Exception as exc:  # noqa: BLE001 - an internal error fails the job, not the worker
            _log.exception("internal error while running job %s", claimed.id)
            outcome = failed(exc)
        is_interrupted = self.running is not None and self.running.interrupted_at is not None
        if is_interrupted:  # the plane cancels the job unless it has succeeded
            job_options = replace(job_options, retries=0)
        retries = _retries_of_worker(options.retries, cfg, outcome)
        end = ending(outcome, claimed, job_options, retries=retries, backoff=options.backoff, losses=losses)
        end = minimal.feasible(shared.plane, end)
        if end.verb == "nack" and not isinstance(outcome, Done) and outcome.post_mortem is not None:
            self._save_post_mortem(claimed, outcome.post_mortem)
        if is_resumable and end.retry and isinstance(outcome, Failed) and outcome.type != PROCESS_DIED:
            self._start_afresh(claimed)
        has_checkpoint = self.running is not None and self.running.has_checkpoint
        if not self._forget_running():
            end = Ending("drop")
        return _Finished(claimed, end, name, time.monotonic() - began, has_checkpoint, is_interrupted)

    def _save_post_mortem(self, claimed: Claimed, frames: bytes) -> None:
        from lakeshore.operations import post_mortems  # most jobs succeed

        with tolerating("store the frames of a job's error"), contextlib.suppress(ClaimLost):
            save = partial(post_mortems.save, self._shared.plane, claimed, self.worker_id, frames)
            retry_while_unavailable(save, f"completing job {claimed.id}", self._give_up_reason)

    def _start_afresh(self, claimed: Claimed) -> None:
        """Drop the snapshot of a call that has raised, since its state may be the cause."""
        start = partial(remembered.start_afresh, self._shared.plane, claimed, self.worker_id)
        with contextlib.suppress(ClaimLost, DispatchError):  # the completion then fails too
            retry_while_unavailable(start, f"completing job {claimed.id}", self._give_up_reason)

    def _name_lost_work(self, claimed: Claimed, envelope: wire.Envelope) -> None:
        """Say in the log that the option ``resume`` would have saved the previous attempt's work."""
        with contextlib.suppress(DispatchError):  # it is only advice
            if advice := lost_work.advice(self._shared.plane, claimed, envelope):
                self._log_note(claimed, advice)

    def _log_note(self, claimed: Claimed, text: str) -> None:
        write = partial(
            self._shared.plane.journal_extend,
            f"{claimed.id}.log",
            wire.value_frames({"stream": "stderr", "text": f"[lakeshore: {text}]\n"}),
            worker_id=self.worker_id,
            fence=claimed.fence,
        )
        retry_while_unavailable(write, f"starting job {claimed.id}", self._give_up_reason)

    def _check_earlier_attempts(self, claimed: Claimed, *, log: bool) -> tuple[int, Failed | None]:
        """Count the attempts whose worker died, and start the log with a summary of the earlier attempts."""
        plane, what = self._shared.plane, f"starting job {claimed.id}"
        earlier = retry_while_unavailable(
            partial(earlier_attempts, plane, claimed), what, self._give_up_reason
        )
        is_shown = bool(earlier.summary) and log and earlier.refusal is None
        has_snapshot = partial(positions.has_snapshot, plane, claimed.id)
        # A job with a snapshot continues its log, and the status line says that it resumed.
        if is_shown and not retry_while_unavailable(has_snapshot, what, self._give_up_reason):
            self._log_note(claimed, earlier.summary)
        return earlier.losses, earlier.refusal

    def _finish(self, finished: _Finished) -> None:
        """Add a completion to the batch. If the batch is complete or due, send it and claim more jobs."""
        shared, batching, now = self._shared, self._batching, time.monotonic()
        if finished.claimed.owner is not None:  # the worker may use a server's store directly
            self.take_turns()
        with self._lock:
            self._finished.append(finished)
            self._unmarked = False
            is_overdue = now > next(iter(self._start_by.values()), now)
        took = now - self._began_at
        batching.note_job(took)
        is_due = now - self._taken_at >= batching.window
        is_blocking = is_overdue or took >= batching.window
        if shared.is_draining() or shared.options.once or self._admit is not None:
            self._send(release=True)
        elif is_due or is_blocking or not self._waiting:
            batching.resize()
            if took >= CLAIM_WAIT:  # a worker that is never idle also notices new packages
                self._inventory.update()
            self._send(release=is_blocking, next=self._spec)

    def flush_due(self) -> None:
        """Send the completions that are due while a job is running. The flusher calls this."""
        with self._lock:
            now, running, window = time.monotonic(), self.running, self._batching.window
            is_long = running is not None and now - self._began_at >= window
            if is_long and self._unmarked and running is not None:
                self._unmarked = False
                running.renew_at = 0.0
                self._shared.heartbeat.wake()
            is_due = is_long or now - self._taken_at >= window + _HEAD_START
            sent = self._exchange(release=is_long, retrying=False) if is_due else []
            if self._unmarked or self._finished:
                since = now if is_long else min(self._taken_at + _HEAD_START, self._began_at)
                self._shared.flusher.at(self, since + window)
        try:
            self._report(sent)
        except BaseException as exc:  # noqa: BLE001 - SystemExit from `on_event` stops the worker
            self._shared.end_with(exc)

    def _send(self, *, release: bool = False, next: ClaimSpec | None = None, retrying: bool = True) -> None:
        with self._lock:
            sent = self._exchange(release=release, next=next, retrying=retrying)
        self._report(sent)

    def _exchange(
        self, *, release: bool, next: ClaimSpec | None = None, retrying: bool
    ) -> list[tuple[_Finished, DispatchError | None]]:
        """In one commit, complete the finished jobs, `release` the unstarted ones, and claim the next ones.

        Returns
        -------
        list
            The finished jobs, each paired with the error if its completion was rejected, or else with None.
        """
        finished, unbegun = self._finished, list(self._waiting) if release else []
        if unbegun:
            unbegun = self._runner.take_back(unbegun)
        items = [(claimed, Ending("release")) for claimed in unbegun]
        items += [(done.claimed, done.end) for done in finished if done.end.verb != "drop"]
        ended, n = Ended([], {}), max(1, self._batching.size - len(self._waiting) + len(unbegun))
        if items:
            began = time.monotonic()
            try:
                ended = self._deliver(items, next, n, retrying=retrying)
            except PlaneUnavailable as exc:
                _log.debug("could not send %d completions, will retry: %s", len(items), exc)
                return []
            self._batching.note_commit(time.monotonic() - began)
        self._finished = []
        for _ in unbegun:
            self._waiting.pop()
        if release:  # the jobs that still wait have started in a child process
            self._start_by.clear()
        self._taken_at = time.monotonic()
        if next is not None:
            self._began_at = self._taken_at
            self._together = bool(self._waiting) or n > 1
            self._waiting.extend(ended.claims)
            if self._together:
                ids = [claimed.id for claimed in ended.claims]
                self._start_by |= dict.fromkeys(ids, self._taken_at + self._batching.hold)
            self._runner.send_ahead(list(self._waiting))
        return [(done, ended.refused.get(done.claimed.id)) for done in finished]

    def _report(self, sent: list[tuple[_Finished, DispatchError | None]]) -> None:
        """After the commit, report the finished jobs, and delete the checkpoints of those that succeeded."""
        for done, refusal in sent:
            end = done.end if refusal is None else self._after_refusal(done, refusal)
            if done.has_checkpoint and end.verb == "ack":
                with contextlib.suppress(DispatchError):  # otherwise it is deleted with the job
                    self._shared.plane.journal_trim(done.claimed.id + CHECKPOINT_SUFFIX)
            if self._shared.options.on_event is not None:
                is_cancelled = end.verb == "drop" and self._was_cancelled(done.claimed)
                self._shared.report(_ended(done, end, cancelled=is_cancelled))

    def _deliver(
        self, items: list[tuple[Claimed, Ending]], next: ClaimSpec | None, n: int, *, retrying: bool
    ) -> Ended:
        """Send completions. Unless `retrying`, raise `PlaneUnavailable` if the plane is unavailable."""
        plane = self._shared.plane
        call = partial(capabilities(plane).end_many, self.worker_id, items, next=next, n=n)
        if len(items) == n == 1:
            call = partial(end_each, plane, self.worker_id, items, next)
        try:
            if not retrying:
                return call()
            return retry_while_unavailable(call, f"completing job {items[-1][0].id}", self._give_up_reason)
        except PlaneUnavailable:
            raise
        except DispatchError as exc:
            if len(items) == 1 or isinstance(exc, ClaimLost):
                return Ended([], {claimed.id: exc for claimed, _ in items})
        refused: dict[str, DispatchError] = {}  # one item made the whole batch fail, so send them one by one
        for item in items:
            refused |= self._deliver([item], None, 1, retrying=retrying).refused
        return Ended([], refused)

    def _after_refusal(self, done: _Finished, refusal: DispatchError) -> Ending:
        """Handle a rejected completion, and return the completion that took effect instead."""
        claimed, end = done.claimed, done.end
        if isinstance(refusal, ClaimLost):
            what = "the result" if end.verb == "ack" else "the error"
            _log.warning(
                "job %s (attempt %d): %s was discarded: %s", claimed.id, claimed.attempt, what, refusal
            )
            return Ending("drop")
        if refusal.too_large and end.result is not None:
            with contextlib.suppress(DispatchError):  # on failure, report the original rejection
                result = write_result(
                    self._shared.plane, claimed, self.worker_id, end.result, self._give_up_reason
                )
                smaller = [(claimed, end._replace(result=result))]
                if not self._deliver(smaller, None, 1, retrying=True).refused:
                    return end
        if end.verb == "ack":  # a retry would produce the same result
            frames = 0 if end.frame is None else wire.Frame.from_bytes(end.frame).seq
            error = DispatchError(
                f"the job function returned, but the store or control plane rejected the result: {refusal}"
            )
            outcome = failed(error, refused=True, frames=frames)
            end = ending(outcome, claimed, NO_OPTIONS, retries=0, backoff=0.0)
            refused = self._deliver([(claimed, end)], None, 1, retrying=True).refused
            if not refused:
                _log.warning("job %s (attempt %d) failed: %s", claimed.id, claimed.attempt, error)
                return end
            refusal = refused[claimed.id]
        _log.warning(
            "job %s (attempt %d): the job's outcome was not saved, so the job will run again after its "
            "lease expires. The store or control plane rejected the outcome: %s",
            claimed.id,
            claimed.attempt,
            refusal,
        )
        return Ending("drop")

    def _forget_running(self) -> bool:
        """Remove the running job from the heartbeat. Return False if it has already been released."""
        job, self.running = self.running, None
        return job is None or self._shared.heartbeat.forget(job)

    def _give_up_reason(self) -> str | None:
        left = self._shared.heartbeat.time_left()
        return None if left is None or left > 0 else "this worker is shutting down"

    def _was_cancelled(self, claimed: Claimed) -> bool:
        try:
            row = self._shared.plane.get(claimed.id)
        except DispatchError:
            return False
        return row is not None and row["state"] == State.CANCELLED


def _retries_of_worker(retries: int, cfg: JobConfig, outcome: Outcome) -> int:
    """Return how many of a worker's `retries` apply to a job that has no such option of its own.

    Code from a notebook is seldom safe to repeat: it may take its half-written file for a finished one, and
    succeed. It therefore gets the default retry only after a crash, which ``--resume`` relies on.
    """
    has_died = isinstance(outcome, Failed) and outcome.type == PROCESS_DIED
    if isinstance(outcome, Done) or has_died or not isinstance(retries, DefaultRetries):
        return retries
    # Unlike `is_submitted_call`, this includes a submitted cell with magics, which has the form of `run`.
    origin = cfg.get("origin")
    return 0 if type(origin) is dict and "cell" in origin else retries


def _at_time_limit(job: RunningJob, outcome: Outcome) -> Outcome:
    """Return the outcome of a job that was running when its allocation reached the time limit."""
    if not isinstance(outcome, Stopped) or outcome.reason != "timeout":
        return outcome
    if job.has_progress:  # it was saving when it was stopped
        return Stopped("release")
    text = time_limit.message(settings.read().home)
    return Failed("TimeoutError", text, outcome.traceback, frames=outcome.frames, is_bug=True)


def _ended(done: _Finished, end: Ending, *, cancelled: bool) -> Event:
    endings = {"ack": "succeeded", "release": "released", "drop": "cancelled" if cancelled else "lost"}
    failure = "cancelled" if done.is_interrupted else "failed"
    what = endings.get(end.verb) or ("retry" if end.retry else failure)
    claimed, detail = done.claimed, ""
    if isinstance(end.error, dict):
        detail = f"{end.error.get('type')}: {end.error.get('message')}".splitlines()[0][:300]
    return Event("ended", claimed.id, claimed.queue, claimed.attempt, done.name, what, detail, done.seconds)


class _Gpus:
    """The GPUs of this process. A driver can take seconds to answer, so a thread asks it."""

    def __init__(self) -> None:
        self.names: tuple[str, ...] = ()
        self.reports: tuple[GpuReport, ...] = ()
        self.is_known = threading.Event()
        if shutil.which("nvidia-smi") is None:
            self._detect()
        else:
            threading.Thread(target=self._detect, name="lakeshore-gpus", daemon=True).start()

    def _detect(self) -> None:
        if Assignment.of() is not None:  # otherwise nothing suggests that the worker's jobs use a GPU
            with contextlib.suppress(ValueError):
                found = devices.identified_gpus()
                self.reports = tuple(GpuReport(gpu.id, gpu.number, gpu.product) for gpu in found)
        self.names = current_inventory().with_gpus().gpus
        self.is_known.set()


_gpus = functools.cache(_Gpus)


class InventoryReport:
    """The inventory of one slot, which the plane stores with the slot's next claim."""

    def __init__(self, plane: Plane, worker_id: str) -> None:
        self._plane, self._worker_id = capabilities(plane), worker_id
        self._last: tuple[Inventory, tuple[str, ...]] | None = None

    def update(self) -> None:
        """Report the inventory if it has changed."""
        if self._last is None and Assignment.of() is not None:
            _gpus().is_known.wait(_DETECT_SECONDS)  # after this claim, the next may be hours away
        inventory, gpus = now = current_inventory(), _gpus().names
        if now != self._last:
            self._last = now
            notebook = notebook_in(getattr(shell(), "user_ns", {})) or ""
            self._plane.describe_worker(
                self._worker_id, replace(inventory, gpus=gpus, gpu_reports=_gpus().reports, notebook=notebook)
            )

    def close(self) -> None:
        """Stop reporting."""
        self._plane.describe_worker(self._worker_id, None)
