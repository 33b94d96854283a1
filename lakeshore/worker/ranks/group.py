"""`RankGroup`: supervise the ranks of one attempt."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from lakeshore.base.text import plural
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.conversation import ChildCancelHandle
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.outcome import Done, Failed, Outcome, Reason, Stopped
from lakeshore.worker.ranks import verdict
from lakeshore.worker.ranks.conversation import Rank, RankConversation
from lakeshore.worker.ranks.log import MergedLog
from lakeshore.worker.reporting.journals import Journals

LINGER_SECONDS: Final = 10.0
"""How long rank 0 keeps its connections after it has returned. The others may still use its server."""
_TICK_SECONDS: Final = 0.1
_MOST_BEHIND: Final = 1
"""Ranks that exchange data in each step can be only one checkpoint apart."""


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
        self._n_saved = 0  # by rank 0, as of the previous tick
        self._has_warned = False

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
            outcome = RankConversation(rank, self._log, self._changed.set, *arguments).follow()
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
        self._warn_if_behind()
        if not self._over.is_set() and (self.reason or verdict.is_over(self._ranks, time.monotonic())):
            self._cause = verdict.cause_of(self._ranks)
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

    def _warn_if_behind(self) -> None:
        """Warn once if rank 0 has saved work that another rank has yet to do.

        Waiting for that rank could hang the job, because the ranks need not all call `run.checkpoint`.
        """
        behind = [rank for rank in self._ranks if 0 < rank.n_checkpoints < self._n_saved - _MOST_BEHIND]
        self._n_saved = self._ranks[0].n_checkpoints
        if behind and not self._has_warned:
            self._has_warned = True
            self._log.note(
                f"rank {behind[0].number} has called run.checkpoint less often than rank 0. A retry resumes "
                "all ranks from the checkpoint of rank 0, so a slower rank would skip work. Make the ranks "
                "wait for each other before each checkpoint, with a barrier"
            )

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
        cause = self._cause or verdict.cause_of(self._ranks)
        if self.reason is not None:
            return Stopped(self.reason, None if isinstance(first, Done) else first.traceback, first.frames)
        if cause is None or isinstance(cause, Done):
            return first
        if self._is_draining and isinstance(cause, Failed):  # a rank may have left before the others
            return Stopped("release", None, first.frames)
        return replace(cause, frames=first.frames)
