"""Follow one rank, in a thread of the worker."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from lakeshore import wire
from lakeshore.worker.children import pipe
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.conversation import ChildCancelHandle, Conversation
from lakeshore.worker.outcome import Outcome
from lakeshore.worker.ranks.log import MergedLog

_OF_ALL_RANKS: Final = frozenset(
    ("content", "resume", "remembered", "result_of", "printed", "done", "failed", "stopped")
)
"""The kinds of message that store nothing. The others count only if they are from rank 0."""


@dataclass(eq=False, slots=True)
class Rank:
    """What the worker knows about one rank. Times are those of `time.monotonic`.

    Attributes
    ----------
    checkpoint : list of bytes or None
        The frames for the rank's first `run.resume`, since rank 0 may have replaced the stored ones by then.
    n_checkpoints : int
        How often it has called `run.checkpoint` in this attempt.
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
    meeting: str | None = None
    failed_at: float | None = None
    outcome: Outcome | None = None
    error: Exception | None = None
    has_exited: bool = False


class RankConversation(Conversation):
    """Handles the messages of one rank, and calls `wake` when one concerns the group."""

    def __init__(self, rank: Rank, log: MergedLog, wake: Callable[[], object], *arguments: Any) -> None:
        super().__init__(rank.child, rank.cancel, *arguments)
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
            rank.n_checkpoints += kind == "checkpoint" and not fields[1]  # its last part
            return super()._message(kind, *fields)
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
