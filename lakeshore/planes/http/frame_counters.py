"""The next seq of each journal that this process appends to over HTTP.

The control plane assigns seqs, so an append whose answer was lost cannot simply be repeated. Under a fence
this process is the journal's only writer: it repeats an append with the seqs that the first try got, if it
was applied.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

from lakeshore.locks import Lock
from lakeshore.planes.contract import SIBLINGS


@dataclass(slots=True)
class FrameCounter:
    """The count of one journal. Hold `lock` during an append, so that seqs are assigned in order.

    Attributes
    ----------
    fence : int or None
        The claim under which it counts.
    next : int or None
        The seq of the next frame; None until an answer tells.
    unanswered : tuple of bytes
        The frames of an append that was given up without an answer.
    """

    fence: int | None = None
    next: int | None = None
    unanswered: tuple[bytes, ...] = ()
    lock: threading.RLock = field(default_factory=threading.RLock)

    def start(self, fence: int, next: int | None) -> None:
        """Start again under a claim, at the next seq where it is known."""
        self.fence, self.next, self.unanswered = fence, next, ()

    def use_fence(self, fence: int) -> None:
        """Start again where the claim is another one."""
        if self.fence != fence:
            self.start(fence, None)

    def next_seqs(self, n: int) -> range | None:
        """Return the seqs that the next `n` frames get; None where that is not known."""
        return None if self.next is None else range(self.next, self.next + n)

    def appended(self, last: int) -> None:
        """Go on after `last`, the seq of the last frame that was appended."""
        self.next, self.unanswered = last + 1, ()


class FrameCounters:
    """The counters by journal; a forked child starts without any."""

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
        """Start again with a new claim, at the next seqs of its journals where they are known."""
        self.forget(inv_id)
        if fence == 1:  # nobody has written to them before the first claim
            seqs = [0] * (1 + len(SIBLINGS))
        for suffix, seq in zip(("", *SIBLINGS), seqs or (), strict=False):
            self.of(inv_id + suffix).start(fence, seq)

    def forget(self, inv_id: str) -> None:
        """Drop the counters of an invocation that ended or was claimed again."""
        if self._pid != os.getpid():
            self._clear()
        with self._lock:
            for suffix in ("", *SIBLINGS):
                self._counters.pop(inv_id + suffix, None)
