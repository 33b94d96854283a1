"""`RankGroup`: supervise the ranks of one attempt."""

from __future__ import annotations

import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.locks import Lock
from lakeshore.base.text import plural
from lakeshore.worker.children import pipe
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.conversation import ChildCancelHandle, Conversation
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.outcome import Done, Failed, Outcome, Reason, Stopped
from lakeshore.worker.reporting.journals import Journals

LINGER_SECONDS: Final = 10.0
"""How long rank 0 keeps its connections after it has returned. The others may still use its server."""
_TICK_SECONDS: Final = 0.1
CHECKPOINT_SECONDS: Final = 120.0
"""How long a checkpoint waits for a rank's next call. That rank may be waiting for rank 0 instead."""
_BRIEF_SECONDS: Final = 5.0
"""The same for a rank that may never call `run.checkpoint`, and while the worker shuts down."""
_SETTLE_SECONDS: Final = 0.5
"""How long the other ranks have to report an earlier error."""
_CAUSE_SECONDS: Final = 10.0
"""How long a lost connection waits for its cause. The failed rank may be in a ``finally`` block."""
_NOTICE_SECONDS: Final = 0.25
"""A rank reports the time of its error, whereas the worker notices a death up to this much later."""
_DIED: Final = "ProcessDied"
_LOST_CONNECTION: Final = re.compile(
    r"^(Connection(Reset|Refused|Aborted)Error|BrokenPipeError|EOFError|DistNetworkError):"
    r"|(?i:connection (was )?(closed|reset)|broken pipe|remote process exit|ncclRemoteError)"
)
_OF_ALL_RANKS: Final = frozenset(
    ("content", "resume", "remembered", "result_of", "failed_like", "printed", "done", "failed", "stopped")
)
"""The kinds of message that store nothing. The others count only if they are from rank 0."""
_HOLD_SECONDS: Final = 0.5
"""How long the lines of other ranks wait for rank 0 to complete a line. A progress bar never does."""
_LONGEST_LINE: Final = 64 * 1024


class RankGroup:
    """The ranks of one attempt. To the heartbeat, the group is the job's `CancelHandle`.

    Parameters
    ----------
    children : sequence of ChildProcess
        The ready processes, in the order of their ranks.
    end_programs : callable
        Ends the programs that a child has started.
    """

    in_thread = False

    def __init__(
        self,
        job: RunningJob,
        journals: Journals,
        children: Sequence[ChildProcess],
        end_programs: Callable[[ChildProcess], object],
    ) -> None:
        self.reason: Reason | None = None
        self._job = job
        self._journals = journals
        self._end_programs = end_programs
        self._log = MergedLog(journals)
        checkpoint = list(journals.stored_frames()) if job.claimed.fence > 1 else []
        self._ranks = [
            Rank(number, child, ChildCancelHandle(child), checkpoint if number else None)
            for number, child in enumerate(children)
        ]
        self._is_draining = False
        self._changed = threading.Event()
        self._over = threading.Event()  # set once the job cannot succeed
        self._cause: Outcome | None = None
        self._returned_at: float | None = None  # of rank 0
        self._has_disconnected = False

    def drain(self) -> None:
        """Notify all ranks that the worker is shutting down."""
        self._is_draining = True
        for rank in self._ranks:
            rank.cancel.drain()

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        """Stop all ranks, like `ChildCancelHandle.stop`."""
        self.reason = self.reason or reason
        for rank in self._ranks:
            rank.cancel.stop(self.reason, at_once=at_once)

    def interrupt(self) -> bool:
        """Do nothing. `lakeshore.operations.interrupts` refuses a job with ranks, and says why."""
        return True

    def run(self) -> Outcome:
        """Run the job on all ranks, and return its outcome once all have exited.

        Raises
        ------
        ClaimLost
            If a frame was rejected.
        """
        threads = []
        try:
            for rank in self._ranks:
                thread = threading.Thread(
                    target=self._follow, args=[rank], name="lakeshore-rank", daemon=True
                )
                thread.start()
                threads.append(thread)
            while not all(rank.has_exited for rank in self._ranks):
                self._changed.wait(_TICK_SECONDS)
                self._changed.clear()
                self._supervise()
        except BaseException:  # such as Ctrl-C in a worker that is the main thread
            self.stop("lost", at_once=True)
            self._over.set()
            raise
        finally:
            for thread in threads:
                thread.join()
        return self._outcome()

    def _follow(self, rank: Rank) -> None:
        """Run the job in one rank, and end its process."""
        job, child = self._job, rank.child
        saves = None if rank.number else job.saves
        arguments = self._journals, job.claimed, saves, lambda: self._end_programs(child)
        try:
            child.send_jobs([job.claimed], follow=True)
            talk = RankConversation(rank, self._log, self._changed.set, self._have_caught_up, *arguments)
            outcome = talk.follow()
            if isinstance(outcome, Failed):
                rank.failed_at = rank.failed_at or time.monotonic()
            rank.outcome = outcome
        except Exception as error:  # noqa: BLE001 - `run` raises it
            rank.error = error
        try:
            rank.cancel.close()
            self._changed.set()
            if not isinstance(rank.outcome, Done):
                self._over.wait()  # until then, the open connections spare the other ranks an error
            # A rank that is not usable is killed, since another attempt may be writing the same files.
            child.is_usable &= rank.error is None and self.reason in (None, "cancelled", "timeout")
            child.n_jobs += 1
            child.end()
            if not isinstance(rank.outcome, Done):
                self._end_programs(child)
        finally:
            rank.has_exited = True
            self._changed.set()

    def _supervise(self) -> None:
        self._log.flush()
        if not self._over.is_set() and (self.reason or is_over(self._ranks, time.monotonic())):
            self._cause = cause_of(self._ranks)
            self._over.set()
        if self._over.is_set():
            for rank in self._ranks:
                rank.cancel.stop(self.reason or "lost")  # a repeated call kills a rank that goes on
                self._answer(rank, problem="the job's ranks are being stopped")
        elif all(rank.meeting == "start" for rank in self._ranks):
            for rank in self._ranks:
                self._answer(rank)
        elif self._ranks[0].meeting == "end":
            self._hold_first()

    def _have_caught_up(self) -> bool:
        """Hold a checkpoint of rank 0 until the others have reached it, since a retry resumes them there."""
        first, *others = self._ranks
        for rank in others:
            count, since = rank.n_checkpoints, time.monotonic()
            while rank.n_checkpoints < first.n_checkpoints and type(rank.outcome) is not Done:
                if rank.n_checkpoints > count:
                    count, since = rank.n_checkpoints, time.monotonic()
                if rank.is_ignored or (not count and first.n_checkpoints > 1):
                    break
                if self._over.wait(0.002):
                    return False
                is_patient = count and not self._is_draining
                if time.monotonic() > since + (CHECKPOINT_SECONDS if is_patient else _BRIEF_SECONDS):
                    rank.is_ignored = bool(count)
                    if is_patient:
                        self._log.note(
                            f"checkpoints no longer wait for rank {rank.number}, which has not called "
                            "run.checkpoint as often as rank 0. If it is only slower, a retry would skip its "
                            "work, so put a barrier before each checkpoint"
                        )
                    break
        return True

    def _hold_first(self) -> None:
        """Let rank 0 go on once the others have succeeded, and tell it once if they are late."""
        first, *others = self._ranks
        self._returned_at = self._returned_at or time.monotonic()
        late = [str(rank.number) for rank in others if not (rank.has_exited and type(rank.outcome) is Done)]
        if not late:
            self._answer(first)
        elif not self._has_disconnected and time.monotonic() >= self._returned_at + LINGER_SECONDS:
            self._has_disconnected = True
            names = f"{plural(len(late), 'rank')} {', '.join(late)}"
            self._log.note(f"rank 0 has returned, and the job waits for {names}")
            self._answer(first, have_met=False)

    def _answer(self, rank: Rank, *, have_met: bool = True, problem: str = "") -> None:
        if rank.meeting is not None:
            rank.meeting = None
            rank.child.send("reply", [problem, have_met])

    def _outcome(self) -> Outcome:
        self._log.flush(is_last=True)
        for rank in self._ranks:
            if rank.error is not None:
                raise rank.error
        first = self._ranks[0].outcome
        assert first is not None
        cause = self._cause or cause_of(self._ranks)
        if self.reason is not None:
            return Stopped(self.reason, None if isinstance(first, Done) else first.traceback, first.frames)
        if cause is None or isinstance(cause, Done):
            return first
        if self._is_draining and isinstance(cause, Failed):  # a rank may have left before the others
            return Stopped("release", None, first.frames)
        return replace(cause, frames=first.frames)


# Choose a job's outcome from those of its ranks. When one rank fails, the others lose their connections to
# it, and may report that first.


def is_over(ranks: Sequence[Rank], now: float) -> bool:
    """Return whether the job cannot succeed any more, and enough is known to say why."""
    if any(rank.error is not None or isinstance(rank.outcome, Stopped) for rank in ranks):
        return True
    times = [rank.failed_at for rank in ranks if rank.failed_at is not None]
    if not times:
        return False
    if all(rank.outcome is not None or rank.meeting is not None for rank in ranks):
        return True
    failures = _failures(ranks)
    is_explained = len(failures) == len(times) and not all(map(_is_consequence, failures.values()))
    return now >= min(times) + (_SETTLE_SECONDS if is_explained else _CAUSE_SECONDS)


def cause_of(ranks: Sequence[Rank]) -> Outcome | None:
    """Return the outcome that `is_over` has found. Call this before any rank is stopped because of it."""
    for rank in ranks:
        if isinstance(rank.outcome, Stopped):
            return rank.outcome
    failures = _failures(ranks)
    if not failures:
        return None
    first, failure = next(iter(failures.items()))
    message = f"[rank {first.number}] {failure.message}".rstrip()
    return failure if failure.refused else replace(failure, message=message)


def _failures(ranks: Sequence[Rank]) -> dict[Rank, Failed]:
    """Return the failures, starting with the one that is most likely the cause."""
    failures = {rank: rank.outcome for rank in ranks if isinstance(rank.outcome, Failed)}

    def order(rank: Rank) -> tuple[bool, float]:
        delay = _NOTICE_SECONDS if failures[rank].type == _DIED else 0.0
        return _is_consequence(failures[rank]), (rank.failed_at or 0.0) - delay

    return {rank: failures[rank] for rank in sorted(failures, key=order)}


def _is_consequence(failure: Failed) -> bool:
    is_raised = failure.type != _DIED  # the message of a death has the last output
    return is_raised and bool(_LOST_CONNECTION.search(f"{failure.type}: {failure.message}"))


@dataclass(eq=False, slots=True)
class Rank:
    """What the worker knows about one rank. Times are those of `time.monotonic`.

    Attributes
    ----------
    checkpoint : list of bytes or None
        The frames for the rank's first `run.resume`, since rank 0 may have replaced the stored ones by then.
    n_checkpoints : int
        How often it has called `run.checkpoint` in this attempt.
    is_ignored : bool
        Whether checkpoints have given up waiting for it.
    meeting : str or None
        The meeting at which the rank is waiting.
    failed_at : float or None
        When its function raised or its process died. The outcome follows once its programs have ended.
    error : Exception or None
        What the worker's thread has raised instead of returning an `outcome`.
    """

    number: int
    child: ChildProcess
    cancel: ChildCancelHandle
    checkpoint: list[bytes] | None
    n_checkpoints: int = 0
    is_ignored: bool = False
    meeting: str | None = None
    failed_at: float | None = None
    outcome: Outcome | None = None
    error: Exception | None = None
    has_exited: bool = False


class RankConversation(Conversation):
    """Handles the messages of one rank, and calls `wake` when one concerns the group."""

    def __init__(
        self, rank: Rank, log: MergedLog, wake: Callable[[], object], may_save: Callable[[], bool], *rest: Any
    ) -> None:
        super().__init__(rank.child, rank.cancel, *rest)
        self._may_save = may_save
        self._rank = rank
        self._log = log
        self._wake = wake

    def _message(self, kind: str, *fields: Any) -> Outcome | None:
        rank = self._rank
        if kind == "meet":
            rank.meeting = fields[0]
            self._wake()
        elif kind == "checkpointing":
            rank.n_checkpoints += 1
        elif kind == "failing":
            rank.failed_at = fields[0]
        elif rank.number == 0:
            is_complete = kind == "checkpoint" and not fields[1]  # its last part
            rank.n_checkpoints += is_complete
            if not is_complete or self._may_save():
                return super()._message(kind, *fields)
            if fields[2]:  # the rank waits to learn whether it was stored
                self._answer(bool)
        elif kind == "resume" and rank.checkpoint is not None:
            frames, rank.checkpoint = rank.checkpoint, None
            self._send_frames(lambda send: send(frames))
        elif kind == "remember":
            self._answer(bool)
        elif kind == "output":
            self._child.read_printed(self._print, lambda: self._print_display(wire.unpack(fields[0])))
        elif kind in _OF_ALL_RANKS:
            return super()._message(kind, *fields)
        return None

    def _print_display(self, item: dict[str, Any]) -> None:
        # A display with an id is redrawn many times, and only rank 0 has a result and a stream.
        if item.keys().isdisjoint(("id", "result", "item")):
            self._print("stdout", f"{item['display'].get('text/plain', '')}\n")

    def _print(self, name: str, text: str) -> None:
        super()._print(name, pipe.CLEARS.sub("", text) if self._rank.number else text)

    def _write(self, name: str, text: str) -> None:
        self._log.write(self._rank.number, name, text)

    def _died(self) -> Outcome:
        self._rank.failed_at = self._rank.failed_at or time.monotonic()
        return super()._died()


class MergedLog:
    """Writes the text of rank 0 as it is, and that of the other ranks in whole lines with their numbers.

    Only the text of rank 0 is read for metrics and progress.
    """

    def __init__(self, journals: Journals) -> None:
        self._journals = journals
        self._lock = Lock()
        self._partial_lines = defaultdict[tuple[int, str], str](str)  # by rank and stream
        self._held: list[tuple[str, str]] = []  # each with its stream
        self._held_since = 0.0
        self._open_stream: str | None = None  # the stream in which rank 0 has left a line incomplete

    def write(self, rank: int, stream: str, text: str) -> None:
        """Add text that a rank has printed."""
        with self._lock:
            if rank == 0:
                self._write_first(stream, text)
            else:
                self._hold_lines(rank, stream, text)
            if self._open_stream is None:
                self._release()

    def note(self, text: str) -> None:
        """Add a line of lakeshore's own."""
        with self._lock:
            self._held.append(("stderr", f"lakeshore: {text}\n"))

    def flush(self, *, is_last: bool = False) -> None:
        """Write the lines that have waited long enough. At the end, write incomplete lines too."""
        with self._lock:
            if is_last:
                for (rank, stream), text in self._partial_lines.items():
                    if text.strip():
                        self._hold_lines(rank, stream, "\n")
            if is_last or time.monotonic() >= self._held_since + _HOLD_SECONDS:
                self._release()

    def _write_first(self, stream: str, text: str) -> None:
        lines, newline, rest = text.rpartition("\n")
        if newline:
            self._journals.write(stream, lines + newline)
            self._open_stream = None
            self._release()
        if rest:
            self._journals.write(stream, rest)
            self._open_stream = stream

    def _hold_lines(self, rank: int, stream: str, text: str) -> None:
        *lines, rest = (self._partial_lines[rank, stream] + text).split("\n")
        rest = _last_drawing(rest)
        if len(rest) > _LONGEST_LINE:
            lines.append(rest)
            rest = ""
        self._partial_lines[rank, stream] = rest
        if not self._held:
            self._held_since = time.monotonic()
        shown = (_last_drawing(line).rstrip("\r") for line in lines)
        self._held += [(stream, f"[rank {rank}] {line}\n") for line in shown if line.strip()]

    def _release(self) -> None:
        if self._held and self._open_stream is not None:
            self._journals.write_unread(self._open_stream, "\n")
            self._open_stream = None
        for stream, line in self._held:
            self._journals.write_unread(stream, line)
        self._held.clear()


def _last_drawing(line: str) -> str:
    """Drop the states of a progress bar that a carriage return has overwritten."""
    return line[line.rstrip("\r").rfind("\r") + 1 :]
