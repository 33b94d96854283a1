"""Follow one job in a child process. See `lakeshore.worker.children.process` for a diagram."""

from __future__ import annotations

import contextlib
import math
import signal
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.locks import Lock
from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.planes.contract import Claimed
from lakeshore.worker.children import crashes, pipe
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.keeper import Holdings
from lakeshore.worker.outcome import (
    FINISH_SECONDS,
    KILL_AFTER,
    PACKAGE,
    PROCESS_DIED,
    Declined,
    Done,
    Failed,
    Outcome,
    Reason,
    Stopped,
    failed,
    how_ended,
    storable,
)
from lakeshore.worker.reporting.journals import Journals
from lakeshore.worker.sigterm_effects import DRAIN_WAIT, wait_for
from lakeshore.worker.time_limit import Saves

_TAIL: Final = 2000


class ChildCancelHandle:
    """Stops the job function in a child process, first with SIGTERM and then with SIGKILL.

    `with_programs` returns a context after which the function's present programs get SIGINT.
    """

    in_thread = False

    def __init__(
        self,
        child: ChildProcess,
        with_programs: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        self._child = child
        self._with_programs = with_programs
        self.is_interrupted = False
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

    def interrupt(self) -> bool:
        """Send SIGINT to the child and to its programs. Return False if that might hit another job."""
        if not self._open or self.reason is not None or not self._child.runs_only_current:
            return False
        with self._with_programs(), self._lock:
            if self._open:
                self.is_interrupted = True
                self._child.interrupt()
        return True

    def finishing(self) -> None:
        """Record that the function has finished, and that the child is storing a cell's variables."""
        self._finishing_at = time.monotonic()

    def close(self) -> None:
        """Disable cancellation. The function has finished, so a signal could hit the next job."""
        with self._lock:
            self._open = False


class Conversation:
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
        self._is_call = False  # whether the snapshots are those of a call rather than of a cell
        self._holdings: Holdings | None = None
        self.plan: bytes | None = None  # see `lakeshore.worker.spares`
        self._refusal: Failed | None = None  # set if a piece of a large result or a notification is rejected

    def begin_call(self) -> None:
        """Prepare for a call that resumes."""
        self._is_call = True
        with contextlib.suppress(ClaimLost):  # `follow` must still stop the child
            self._journals.store_beginning()

    def follow(self) -> Outcome:
        """Handle messages until the job has finished, and return its outcome.

        Raises
        ------
        ClaimLost
            If a frame was rejected. The function has been stopped by then.
        """
        child = self._child
        child.has_values = False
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
                    self._journals.flush_soon()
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
        elif kind in ("yielded_keys", "failed_like"):
            self._answer(partial(getattr(journals, kind), fields[0]))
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
        elif kind == "leaving":
            self._is_leaving = True
        elif kind == "unusable":
            self._child.is_usable = False
        elif kind == "keeps":
            self._child.has_values = True
        elif kind == "plan":
            self.plan = fields[0]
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
                self._write(name, part)

    def _write(self, name: str, text: str) -> None:
        self._journals.write(name, text)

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
        output = f"\nLast output:\n{storable(lines)}" if lines.strip() else ""
        how = how_ended(code, child.memory_kills, self._journals.usage)
        if lived:
            how = "closed its connection to the worker (did it close all file descriptors?) and was killed"
        elif code < 0 and self._may_resume() and crashes.allow_retry(self._journals, how):
            return Stopped("release", None, self._frames)
        advice = ""
        if self._has_new_snapshot or self._has_resumed_snapshot:
            requeue = f"%lakeshore requeue {self._name[0]} --resume"
            advice = f". To continue from the cell's snapshot, run {requeue} and then the cell"
            if self._is_call:
                advice = f". To continue from the job's snapshot, run {requeue}"
        return Failed(PROCESS_DIED, f"the job's process {how}{advice}{output}", frames=self._frames)

    def _may_resume(self) -> bool:
        """Return whether a cell that was killed has got further, and did not run out of memory."""
        usage = self._journals.usage
        lacks_memory = self._child.memory_kills.has_risen() or (usage is not None and usage.is_near_limit)
        has_got_further = self._has_new_snapshot or self._has_new_calls
        return has_got_further and not lacks_memory and not self._cancel.is_interrupted


def _is_internal(line: str) -> bool:
    """Return whether a line of a crash report refers to lakeshore rather than to the user's code."""
    return f'File "{PACKAGE}' in line or 'File "<string>"' in line or line.startswith("Extension modules:")
