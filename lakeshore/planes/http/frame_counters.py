"""Track the next sequence number (seq) of each journal that this process appends to over HTTP.

The control plane assigns seqs, so an append whose response was lost cannot simply be retried. While this
process holds the claim, it is the journal's only writer. It can therefore retry with the seqs that the first
attempt would have received, which makes the retry idempotent.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

from lakeshore.base.locks import Lock
from lakeshore.planes.contract import SIBLINGS


@dataclass(slots=True)
class FrameCounter:
    """The position in one journal. Hold `lock` during an append, so that seqs are assigned in order.

    Attributes
    ----------
    fence : int or None
        The fence of the claim that the position belongs to.
    next : int or None
        The seq of the next frame, or None until a response reveals it.
    unanswered : tuple of bytes
        The frames of an append that was abandoned without a response.
    """

    fence: int | None = None
    next: int | None = None
    unanswered: tuple[bytes, ...] = ()
    lock: threading.RLock = field(default_factory=threading.RLock)

    def start(self, fence: int, next: int | None) -> None:
        """Reset the counter for a claim. `next` is the next seq, if it is known."""
        self.fence, self.next, self.unanswered = fence, next, ()

    def use_fence(self, fence: int) -> None:
        """Reset the counter if `fence` belongs to a different claim."""
        if self.fence != fence:
            self.start(fence, None)

    def next_seqs(self, n: int) -> range | None:
        """Return the seqs that the next `n` frames will get, or None if they are not known."""
        return None if self.next is None else range(self.next, self.next + n)

    def appended(self, last: int) -> None:
        """Record `last` as the seq of the most recently appended frame."""
        self.next, self.unanswered = last + 1, ()


class FrameCounters:
    """The counters of all journals. A forked child starts with none."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._pid, self._lock = os.getpid(), Lock()
        self._counters: dict[str, FrameCounter] = {}

    def of(self, journal: str) -> FrameCounter:
        """Return the journal's counter."""
        if self._pid != os.getpid():  # a lock may have been held during the fork
            self._clear()
        with self._lock:
            return self._counters.setdefault(journal, FrameCounter())

    def start(self, inv_id: str, fence: int, seqs: Sequence[int] | None) -> None:
        """Reset a job's counters for a new claim. `seqs` are the next seqs of its journals, if known."""
        self.forget(inv_id)
        if fence == 1:  # the journals are empty before the first claim
            seqs = [0] * (1 + len(SIBLINGS))
        for suffix, seq in zip(("", *SIBLINGS), seqs or (), strict=False):
            self.of(inv_id + suffix).start(fence, seq)

    def forget(self, inv_id: str) -> None:
        """Drop the counters of a job that has finished or was claimed again."""
        if self._pid != os.getpid():
            self._clear()
        with self._lock:
            for suffix in ("", *SIBLINGS):
                self._counters.pop(inv_id + suffix, None)
