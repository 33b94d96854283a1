"""The worker's side of a child process that runs job functions.

::

    Worker process                                      Child process (child.py)
    +----------------------------+                      +----------------------------+
    | slot thread                |        socket        | main thread                |
    |   ChildRunner              |--------------------->|   ChildMain                |
    |   _Conversation            | rules, jobs, replies |   runs one job function    |
    |                            |<---------------------|   at a time                |
    |   claims and completes     | values, requests,    |                            |
    |   jobs, and passes the     | outcome              |                            |
    |   child's messages to      |                      |                            |
    |   the job's Journals       |    stdout, stderr    |                            |
    |                            |<---------------------|   prints                   |
    |                            |                      |                            |
    |                            |     grants pipe      |                            |
    |                            |--------------------->|   reads one grant before   |
    +----------------------------+   ^  BEGIN or SKIP   |   each job                 |
    | flusher thread             |   |                  |                            |
    |   commits buffered output, |---+ turns unread     |                            |
    |   takes back jobs that     |     BEGIN into SKIP  |                            |
    |   wait behind a long one   |                      |                            |
    +----------------------------+  stdin (life line)   |                            |
    | heartbeat thread           |--------------------->|   SIGTERM handler reads    |
    |   renews leases, and stops | job number or DRAINS |   the life line, and       |
    |   jobs through their       |                      |   raises JobCancelled      |
    |   ChildCancelHandle        | - - - - - - - - - - >+----------------------------+
    +----------------------------+   SIGTERM, SIGKILL   | life thread                |
                  |                                     |   kills this process when  |
                  v  (all three threads)                |   the worker's pipe closes |
                plane                                   +----------------------------+

Each slot has its own thread and its own child, which leads a process group and is reused for later jobs. All
slots share the flusher and the heartbeat. `lakeshore.worker.children.pipe` starts the child and frames the
messages. The cells of a notebook run in a separate child, which `lakeshore.worker.children.keeper` keeps
between them.

The worker holds the claim, renews the lease, writes the journals and completes the job. A crash of the child
therefore costs one attempt, and never the worker. With a control plane, the child has a client of its own,
which it uses only to transfer the job's code and files.

Short jobs are sent ahead, so that the child can run them without a pause. Each job has one byte in the grants
pipe, and both processes can read that pipe. Whichever reads the byte first decides whether the job starts or
is taken back.

To stop a job, the worker writes the job's number to the life line and sends SIGTERM. If the job does not
stop, the worker kills the child. `lakeshore.worker.programs` ends the programs that the job has started. For
any other SIGTERM, see `lakeshore.worker.sigterm_effects`.
"""

from __future__ import annotations

import contextlib
import math
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from lakeshore import settings, wire
from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.wire import Envelope
from lakeshore.worker.children import crashes, pipe
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.keeper import Holdings, Keeper
from lakeshore.worker.children.pipe import Spawned
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.options import Rules
from lakeshore.worker.outcome import (
    FINISH_SECONDS,
    KILL_AFTER,
    PACKAGE,
    CannotRun,
    Declined,
    Done,
    Failed,
    Outcome,
    Reason,
    Stopped,
    failed,
    how_ended,
)
from lakeshore.worker.programs import ending
from lakeshore.worker.programs.attempt import Attempt, store_of
from lakeshore.worker.reporting.journals import Flusher, Journals
from lakeshore.worker.sigterm_effects import DRAIN_WAIT, wait_for
from lakeshore.worker.time_limit import Saves

IDLE_SECONDS: Final = 60.0
"""Seconds of idleness after which a child that has run jobs is replaced."""
_TAIL: Final = 2000
_AHEAD_BYTES: Final = 64 * 1024
"""The maximum total size of the envelopes that are sent ahead, so that they fit into the socket's buffer."""
_OWN_PROCESS: Final = wire.pack("process")
"""These bytes occur in the envelope of every job that needs its own process, and in few others."""


class ChildCancelHandle:
    """Stops the job function in a child process, first with SIGTERM and then with SIGKILL."""

    in_thread = False

    def __init__(self, child: ChildProcess) -> None:
        self._child = child
        self._terminated_at = self._finishing_at = -math.inf
        self._lock = Lock()
        self._open = True
        self.is_draining = False
        self.reason: Reason | None = None

    def drain(self) -> None:
        """Notify the function that the worker is shutting down. A signal handler may call this."""
        if self._open and not self.is_draining:
            self.is_draining = True
            self._child.announce_drain()

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        """Send SIGTERM. Kill the process if `at_once` is set, or if called again `KILL_AFTER` s later."""
        now = time.monotonic()
        with self._lock:
            if not self._open:
                return
            if self.reason is None:
                self.reason, self._terminated_at = reason, now
                self._child.terminate()
            is_storing = self.reason in ("cancelled", "timeout") and now < self._finishing_at + FINISH_SECONDS
            if at_once or (now >= self._terminated_at + KILL_AFTER and not is_storing):
                self._child.kill()

    def finishing(self) -> None:
        """Record that the function has finished, and that the child is storing a cell's variables."""
        self._finishing_at = time.monotonic()

    def close(self) -> None:
        """Disable cancellation. The function has finished, so a signal could hit the next job."""
        with self._lock:
            self._open = False


class _Ended(NamedTuple):
    """The outcome of a job and, if it is a cell whose process may run another, what that process holds."""

    outcome: Outcome
    holdings: Holdings | None


class ChildRunner:
    """Runs the job functions of one slot in a child process, which is reused for later jobs."""

    def __init__(
        self,
        plane: Plane,
        rules: Rules,
        flusher: Flusher,
        keeper: Keeper,
        *,
        tee: Callable[[str], object] | None = None,
        once: bool = False,
        most_jobs: int | None = None,
        spawned: Spawned | None = None,
        concurrency: int = 1,
    ) -> None:
        posix.require("running a job in its own process")
        self._plane, self._rules, self._flusher, self._tee = plane, rules, flusher, tee
        self._keeper = keeper
        self._store = store_of(plane)
        self._once, self._most_jobs, self._concurrency = once, most_jobs, concurrency
        self._ended_at = 0.0  # when the child's last job finished
        self._child: ChildProcess | None = None  # for jobs other than cells, whose child the keeper has
        self._is_stale = False  # whether to replace the child once it has no jobs left
        # A job with its own code may need a new child, and only Linux reports a pipe's unread bytes.
        self._takes_ahead = rules.remote is None and most_jobs is None and sys.platform == "linux"
        self._code: str | None = None
        self._registry = _described(rules.registry)
        if spawned is not None or not once:
            self._child = self._spawn(spawned)

    def warm_up(self) -> None:
        """Use idle time to wait until the child is ready.

        A child that has run jobs is replaced after a while, because libraries hold on to RAM and GPU memory.
        """
        if self._child is None:
            if self._keeper.holder is None:
                self._replace()
        elif self._child.n_jobs and time.monotonic() - self._ended_at >= IDLE_SECONDS:
            self._replace()
        if self._child is not None:
            self._child.wait_ready()

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Send these jobs ahead, so that they run without pauses. The first few may have been sent."""
        child = self._child
        if child is None or not self._takes_ahead or self._is_stale or self._code:
            return
        if not child.n_ahead and not child.is_idle():
            return
        size = 0
        for n, claimed in enumerate(claims):
            size += len(claimed.envelope)
            if size > _AHEAD_BYTES or _OWN_PROCESS in claimed.envelope:
                claims = claims[:n]
                break
        if len(claims) > max(1, child.n_ahead):
            child.send_jobs(claims[child.n_ahead :])

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return the `claims` that have not started, and prevent them from starting until `run` is called."""
        begun = set() if self._child is None else self._child.take_back()
        return [claimed for claimed in claims if (claimed.id, claimed.fence) not in begun]

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job function in a child, and return its outcome."""
        if "process" in envelope.cfg:
            return self._run_cell(job, envelope.cfg)
        code = "" if self._rules.remote is None else self._rules.remote.code_of(envelope.cfg)
        if self._code not in (None, code):
            self._discard()  # it has loaded another job's code
        child = self._child
        if child is None or not child.begin(job.claimed):
            child = self._ready_child()
            child.send_jobs([job.claimed], follow=True)
        self._code = code
        keep = False
        has_ended = False
        try:
            outcome = self._converse(child, job, is_cell=False).outcome
            self._ended_at = time.monotonic()
            has_ended = job.reason in (None, "cancelled", "timeout")
            keep = job.reason is None and self._may_reuse(child)
            return outcome
        finally:
            child.is_usable &= has_ended  # otherwise another attempt may be writing the same files
            self._is_stale = self._is_stale or not keep
            if self._is_stale and not (child.take_back() and child.alive()):
                self._replace()

    def _may_reuse(self, child: ChildProcess) -> bool:
        return child.is_usable and child.alive() and child.n_jobs != self._most_jobs

    def _run_cell(self, job: RunningJob, cfg: Mapping[str, Any]) -> Outcome:
        """Run a cell in a process that runs the cells of one kernel and nothing else, and keep it."""
        child = self._cell_child(cfg)
        holdings = None
        try:
            child.send_jobs([job.claimed], follow=True)
            outcome, holdings = self._converse(child, job, is_cell=True)
            return outcome
        finally:
            if holdings is not None and self._may_reuse(child):
                self._keeper.rest(holdings, job.claimed.id)
            else:
                child.is_usable &= holdings is not None
                self._keeper.end("it cannot run another cell")

    def _cell_child(self, cfg: Mapping[str, Any]) -> ChildProcess:
        """Return the kernel's kept process or a new one. The child of other jobs gives up its memory."""
        child = self._keeper.resume(str(cfg["process"]))
        if child is not None:
            self._discard()
            child.discard_output()
            return child
        hash_seed = str(cfg["hash_seed"]) if "hash_seed" in cfg else None
        has_other_hashes = self._child is not None and hash_seed not in (None, self._child.hash_seed)
        if self._code is not None or has_other_hashes:
            self._discard()
        child = self._ready_child(hash_seed)
        self._child = None
        self._keeper.begin(child, cfg)
        return child

    def _converse(self, child: ChildProcess, job: RunningJob, *, is_cell: bool) -> _Ended:
        """Follow a job that was sent to a child until it has finished."""
        cancel = job.cancel = ChildCancelHandle(child)
        job.deadline = time.monotonic() + job.timeout  # the child's startup does not count
        journals = Journals(self._plane, job, self._flusher, tee=self._tee, exact=is_cell)
        journals.measured = child.pid, not child.n_jobs
        job.saves = Saves(self._plane, job.claimed) if settings.allocation() else None
        conversation = _Conversation(
            child,
            cancel,
            journals,
            job.claimed,
            job.saves,
            lambda: ending.end(Attempt.of(self._store, job.claimed, child.pid).mark),
        )
        try:
            outcome = conversation.follow()
        finally:
            child.ends_for_stop = cancel.reason is not None and conversation.holdings() is None
        cancel.close()
        child.n_jobs += 1
        journals.close(has_result=isinstance(outcome, Done))
        return _Ended(outcome, conversation.holdings())

    def close(self) -> None:
        """Stop the child."""
        if self._child is not None:
            self._child.close()
            self._child = None

    def _ready_child(self, hash_seed: str | None = None) -> ChildProcess:
        child = self._child
        if child is None or not child.alive():
            self._discard()
            try:
                child = self._child = self._spawn(Spawned(self._concurrency, hash_seed))
            except OSError as exc:
                raise CannotRun(f"could not start a child process to run jobs: {exc}") from exc
        child.wait_ready()
        child.discard_output()
        return child

    def _replace(self) -> None:
        self._discard()
        if not self._once:
            with contextlib.suppress(OSError):  # if the error persists, the next job raises it
                self._child = self._spawn()

    def _discard(self) -> None:
        child, self._child = self._child, None
        self._code = None
        self._is_stale = False
        if child is not None:
            child.end()

    def _spawn(self, spawned: Spawned | None = None) -> ChildProcess:
        rules = self._rules
        gates = {
            "allow_pickled": rules.allow_pickled,
            "runtime_policy": rules.runtime_policy,
            "trusted": rules.trusted,
            "allow_modules": list(rules.allow_modules),
            "job_folders": rules.job_folders,
            "is_automatic": rules.is_automatic,
            "store": self._store,
            "max_payload": rules.max_payload,
            "remote": None if rules.remote is None else rules.remote.to_child(),
        }
        spawned = spawned or Spawned(self._concurrency)
        return ChildProcess(spawned, str(rules.root), gates, self._registry, self._keeper.worker_id)


def _described(registry: Mapping[str, Callable[..., Any]]) -> dict[str, Any]:
    if not registry:
        return {}
    from lakeshore.functions import transport  # takes 40 ms to import, and only a registry needs it

    return {name: transport.describe(fn) for name, fn in registry.items()}


class _Conversation:
    """Handles the messages that a child sends for one job, until the job's outcome arrives."""

    def __init__(
        self,
        child: ChildProcess,
        cancel: ChildCancelHandle,
        journals: Journals,
        claimed: Claimed,
        saves: Saves | None = None,
        end_programs: Callable[[], object] = bool,
    ) -> None:
        self._end_programs = end_programs
        self._saves = saves
        self._child, self._cancel, self._journals = child, cancel, journals
        self._name = [claimed.id, claimed.fence]
        self._tail = ""
        self._frames = 0
        self._is_finishing = False
        self._is_announced = False  # whether readers know that a cancelled cell is storing its variables
        self._is_leaving = False
        self._has_new_snapshot = False  # whether the job's checkpoint is a snapshot of this attempt
        self._has_new_calls = False
        self._has_resumed_snapshot = False
        self._holdings: Holdings | None = None
        self._refusal: Failed | None = None  # set if a piece of a large result or a notification is rejected

    def follow(self) -> Outcome:
        """Handle messages until the job has finished, and return its outcome.

        Raises
        ------
        ClaimLost
            If a frame was rejected. The function has been stopped by then.
        """
        child = self._child
        lost: ClaimLost | None = None
        outcome: Outcome | None = None
        while outcome is None:
            messages = child.listen(self._print)
            if messages is None:
                outcome = self._died()
                break
            for kind, id, fence, *fields in messages:
                if [id, fence] != self._name:  # from a thread of an earlier job
                    continue
                try:
                    outcome = self._message(kind, *fields)
                except ClaimLost as exc:
                    lost = exc
                if outcome is not None:  # ignore later messages
                    break
            try:
                if outcome is not None:
                    child.drain(self._print)
                if lost is None and not self._journals.holds_back:
                    self._journals.flush_values()
            except ClaimLost as exc:
                lost = exc
            if lost is not None:
                self._cancel.stop("lost")
        if lost is not None:
            raise lost
        return outcome

    def holdings(self) -> Holdings | None:
        """Return what the child holds after a cell, or None if it must not run another one.

        Like a kernel that is interrupted, it survives a cancellation or a timeout if the cell stops cleanly.
        """
        reason = self._cancel.reason
        has_stopped_cleanly = reason in ("cancelled", "timeout") and self._is_finishing
        return self._holdings if reason is None or has_stopped_cleanly else None

    def _message(self, kind: str, *fields: Any) -> Outcome | None:
        journals = self._journals
        if kind == "values":
            self._frames += len(fields[0])
            journals.hold(fields[0])
        elif kind == "result":
            self._store(fields[0])
        elif kind == "finishing":
            self._is_finishing = True
            self._allow_time_to_store()
        elif kind == "variables":
            journals.variables(fields[0])
            if self._is_finishing:
                self._cancel.finishing()
        elif kind == "output":
            self._child.read_printed(self._print, lambda: journals.output(wire.unpack(fields[0])))
        elif kind == "checkpoint":
            self._save(*fields)
        elif kind == "content":
            self._answer_about_content(*fields)
        elif kind == "resume":
            self._send_frames(journals.resume)
        elif kind == "snapshot":
            self._send_frames(journals.snapshot)
        elif kind == "has_own_checkpoints":
            self._answer(lambda: journals.has_own_checkpoints)
        elif kind == "rewind":
            self._has_resumed_snapshot = True
            self._child.drain(self._print, is_waiting=True)
            self._answer(journals.rewind)
        elif kind == "start_over":
            self._answer(journals.start_over)
        elif kind == "remember":
            value = wire.unpack(fields[0])
            self._has_new_calls |= crashes.has_finished_calls(value)
            self._answer(partial(journals.remember, value))
        elif kind == "remembered":
            self._answer(lambda: wire.pack(journals.remembered()))
        elif kind == "yielded_keys":
            self._answer(partial(journals.yielded_keys, fields[0]))
        elif kind == "result_of":
            self._send_result(fields[0])
        elif kind == "notify":
            self._notify(fields[0])
        elif kind == "progress":
            journals.progress(*fields)
        elif kind == "record":
            journals.record(*wire.unpack(fields[0]))
        elif kind == "observe":
            journals.observe(fields[0])
        elif kind == "display":
            journals.display(wire.unpack(fields[0]), fields[1])
        elif kind == "leaving":
            self._is_leaving = True
        elif kind == "unusable":
            self._child.is_usable = False
        elif kind == "holds":
            self._holdings = Holdings(*fields)
        elif kind == "printed":
            self._child.read_printed(self._print)
        elif kind == "done":
            return self._unless_stopped(self._refusal or Done(*fields))
        elif kind == "failed":
            return self._unless_stopped(Failed(*fields))
        elif kind == "stopped":
            return Stopped(self._cancel.reason or fields[0], *fields[1:])
        return None

    def _allow_time_to_store(self) -> None:
        """Let a cell store its variables although it has been stopped."""
        self._cancel.finishing()
        if self._cancel.reason == "cancelled" and not self._is_announced:  # tell readers to wait for them
            self._is_announced = True
            self._journals.variables(wire.value_frames({"storing": True}))
            self._child.drain(self._print)
            self._journals.flush_output()

    def _save(self, frames: list[bytes], more: bool, wait: bool, is_snapshot: bool) -> None:
        """Save a checkpoint or a part of one. With `wait`, reply whether it was stored."""
        is_stored = False
        try:
            self._child.drain(self._print, is_waiting=wait)  # earlier metrics belong to this checkpoint
            if self._saves is not None:
                self._saves.note_frames(frames)
            is_stored = self._journals.checkpoint(frames, more=more, wait=wait, is_snapshot=is_snapshot)
            if not is_snapshot:
                self._has_new_snapshot = False
                self._has_resumed_snapshot = False
            elif is_stored:
                self._has_new_snapshot = True
            if self._saves is not None and is_stored:
                self._saves.note_stored()
        finally:
            if wait:
                self._child.send("reply", is_stored)

    def _answer(self, call: Callable[[], object]) -> None:
        """Reply with an error message or "", and the result of `call`."""
        answer: list[Any] = ["the worker failed; see the worker's log", None]
        try:
            answer = ["", call()]
        except DispatchError as exc:
            answer = [str(exc), None]
            if isinstance(exc, ClaimLost):
                raise
        finally:
            self._child.send("reply", answer)

    def _answer_about_content(self, *question: Any) -> None:
        answer: list[Any] = ["", "the worker failed while handling the job's data; see the worker's log"]
        try:
            busy = self._cancel.finishing if self._is_finishing else bool
            answer = self._journals.content.answer(*question, busy=busy)
        finally:
            self._child.send("reply", answer)
        if answer[0] == ClaimLost.__name__:
            raise ClaimLost(answer[1])
        if self._is_finishing:  # it may have been cancelled while it waited for disk space
            self._allow_time_to_store()

    def _notify(self, fn: dict[str, Any]) -> None:
        """Send a notification, and reply with an error message, or "" on success."""
        problem = ""
        try:
            problem = self._journals.notify(fn)
        except Declined as exc:
            self._refusal = failed(exc)
        finally:
            self._child.send("reply", problem)

    def _send_result(self, id: str) -> None:
        """Reply with an error message or "", followed by the pieces of another job's result."""

        def send(pieces: Iterable[bytes]) -> None:
            for n, piece in enumerate(pieces):
                if n == 0:
                    self._child.send("reply", "")
                self._child.send("reply", piece)

        try:
            self._journals.result_of(id, send)
        except DispatchError as exc:
            self._child.send("reply", str(exc))
            if isinstance(exc, ClaimLost):
                raise
        finally:
            self._child.send("reply", None)

    def _send_frames(self, provide: Callable[[Callable[[Iterable[bytes]], None]], None]) -> None:
        """Reply with each frame that `provide` passes to its argument, and then with None."""

        def send(frames: Iterable[bytes]) -> None:
            for frame in frames:
                self._child.send("reply", frame)

        try:
            provide(send)
        finally:
            self._child.send("reply", None)

    def _store(self, frames: list[bytes]) -> None:
        """Write a piece of a large result. If a piece is rejected, the job fails without a retry."""
        if self._refusal is None:
            try:
                self._journals.result(frames)
            except ClaimLost:
                raise
            except DispatchError as exc:
                self._refusal = failed(exc, refused=True, frames=self._frames)

    def _unless_stopped(self, outcome: Done | Failed) -> Outcome:
        # As with inline jobs, a stopped function has no result, even if it returned normally.
        reason = self._cancel.reason
        if reason is None or (isinstance(outcome, Failed) and outcome.refused):
            return outcome
        self._end_programs()  # the function may have hidden the stop with its own signal handler
        return Stopped(reason, outcome.traceback if isinstance(outcome, Failed) else None, outcome.frames)

    def _print(self, name: str, text: str) -> None:
        for part in pipe.CLEARS.split(text):
            if part in (pipe.CLEAR, pipe.CLEAR_LATER):
                self._journals.clear(wait=part == pipe.CLEAR_LATER)
            elif part:
                self._tail = (self._tail + part)[-_TAIL:]
                self._journals.write(name, part)

    def _died(self) -> Outcome:
        child = self._child
        lived = self._cancel.reason is None and child.lives_on()
        child.kill()
        code = child.close()
        self._end_programs()
        if self._cancel.reason is not None:
            return Stopped(self._cancel.reason, None, self._frames)
        if self._is_leaving:
            return Stopped("saved", None, self._frames)
        if code == -signal.SIGTERM:  # the worker's own signal may be on its way
            wait_for(lambda: self._cancel.is_draining, time.monotonic() + DRAIN_WAIT)
        if self._cancel.is_draining:  # whatever is stopping the worker may have ended the process
            return Stopped("release", None, self._frames)
        lines = "\n".join(line for line in self._tail.splitlines() if not _is_internal(line))
        output = f"\nLast output:\n{lines}" if lines.strip() else ""
        how = how_ended(code, child.memory_kills, self._journals.usage)
        if lived:
            how = "closed its connection to the worker (did it close all file descriptors?) and was killed"
        elif code < 0 and self._may_resume() and crashes.allow_retry(self._journals, how):
            return Stopped("release", None, self._frames)
        advice = ""
        if self._has_new_snapshot or self._has_resumed_snapshot:
            advice = (
                f". To continue from the cell's snapshot, run %lakeshore requeue {self._name[0]} --resume "
                "and then the cell"
            )
        return Failed("ProcessDied", f"the job's process {how}{advice}{output}", frames=self._frames)

    def _may_resume(self) -> bool:
        """Return whether a cell that was killed has got further, and did not run out of memory."""
        usage = self._journals.usage
        lacks_memory = self._child.memory_kills.has_risen() or (usage is not None and usage.is_near_limit)
        return (self._has_new_snapshot or self._has_new_calls) and not lacks_memory


def _is_internal(line: str) -> bool:
    """Return whether a line of a crash report refers to lakeshore rather than to the user's code."""
    return f'File "{PACKAGE}' in line or 'File "<string>"' in line or line.startswith("Extension modules:")
