"""The position at which the scan for a queue's next job starts, for when dead rows make full scans slow.

While a transaction is open, PostgreSQL keeps every row version that has changed since it began. A scan from
the head of an index has to skip all of them, so claims would get slower with every finished job.

As long as full scans are fast, every scan is a full scan. Once they are slow, a scan starts where the last
one ended, and a full scan runs only occasionally. If this process adds a job before that position, the
position is reset. If another process does, the next full scan finds the job, up to two seconds late. A queue
is reported as empty only after a full scan.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lakeshore.base.caching import remember
from lakeshore.base.locks import Lock

SLOW = 0.002
"""Full scans are slow if each of the last `_SCANS` took this many seconds more than a round trip."""
_FLUSH = 0.015
"""The initial estimate of the commit time in a statement that also commits, in seconds."""
_SCANS = 8
_SHARE = 100
"""While full scans are slow, the interval between them is this multiple of their duration."""
_EMPTY_SHARE = 50
"""Like `_SHARE`, for the full scan that follows a partial scan that found nothing."""
_MOST = 2.0
"""The maximum interval between full scans, in seconds. It is halved for waiters, which scan rarely."""
_OVERLAP = 1.0
"""How many seconds before the last scan a lease may have expired unseen, as its claim was uncommitted."""
_QUEUES = 1000
_FULL = {"from_priority": float("inf"), "from_seq": 0, "lapsed_since": float("-inf")}


@dataclass(slots=True)
class _Head:
    """A queue's position: the `priority` and `seq` of the last claimed row. No `seq` forces a full scan."""

    costs: deque[float] = field(default_factory=lambda: deque(maxlen=_SCANS))
    version: int = 0
    priority: float = 0.0
    seq: int | None = None
    lapsed_since: float = float("-inf")
    full_at: float = 0.0
    full_check_at: float = 0.0
    empty_at: float = 0.0

    def cost(self) -> float:
        """Return the duration of a full scan in seconds, or 0 while full scans are fast."""
        least = min(self.costs) if len(self.costs) == _SCANS else 0.0
        return least if least > SLOW else 0.0


@dataclass(slots=True)
class Scan:
    """One scan of a queue: the parameters of its statement, and the state needed to finish it."""

    params: Mapping[str, Any]
    is_full: bool
    head: _Head
    version: int
    began: float
    clock: float


class QueueHeads:
    """The positions of this process in the queues of one database, by namespace and queue."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._by_queue: dict[tuple[str, str], _Head] = {}
        self._flush = _FLUSH

    def begin(
        self, ns: str, queue: str, clock: float, *, claims: bool = True, must_be_full: bool = False
    ) -> Scan:
        """Start a scan.

        Parameters
        ----------
        clock : float
            The database's time.
        claims : bool
            Whether the scan claims what it finds. The full scans of waiters are tracked separately.
        must_be_full : bool
            Whether to force a scan from the head.
        """
        now = time.monotonic()
        with self._lock:
            head = self._by_queue.get((ns, queue))
            if head is None:
                head = remember(self._by_queue, (ns, queue), _Head(), most=_QUEUES)
            cost = head.cost()
            last, most = (head.full_at, _MOST) if claims else (head.full_check_at, _MOST / 2)
            is_full = must_be_full or not cost or head.seq is None or now - last > min(_SHARE * cost, most)
            if is_full and not claims:
                head.full_check_at = now
            position = {
                "from_priority": head.priority,
                "from_seq": head.seq,
                "lapsed_since": head.lapsed_since,
            }
            return Scan(_FULL if is_full else position, is_full, head, head.version, now, clock)

    def end_claim(
        self, scan: Scan, last: tuple[float, int] | None, *, due: bool, trip: float, committed: bool
    ) -> bool:
        """Record what a claim found, and return whether a full scan must follow.

        Parameters
        ----------
        last : tuple or None
            The priority and the number of the last row that was claimed.
        due : bool
            Whether nothing was claimed because an expired lease or a delayed row is due.
        trip : float
            The shortest round-trip time, in seconds.
        committed : bool
            Whether the statement also committed.
        """
        now, head = time.monotonic(), scan.head
        with self._lock:
            if scan.is_full:
                seconds = now - scan.began
                if committed:
                    self._flush = min(self._flush, seconds)
                head.costs.append(seconds - (self._flush if committed else trip))
                head.full_at = now
            if due:
                return False
            if head.version == scan.version:
                head.lapsed_since = scan.clock - _OVERLAP
                if last is not None:
                    head.priority, head.seq = last
            if last is not None:
                return False
            if scan.is_full:
                head.empty_at = now
            is_old = now - head.empty_at > min(_EMPTY_SHARE * head.cost(), _MOST)
            return is_old and not scan.is_full and not committed

    def end_check(self, scan: Scan, *, is_ready: bool) -> None:
        """Record what a waiter's scan found. If a full scan found a job, the next claim scans fully too."""
        if scan.is_full and is_ready:
            with self._lock:
                scan.head.full_at = float("-inf")

    def reset(self, ns: str, queue: str | None, priority: float | None) -> None:
        """Forget the positions that a new row may precede. None matches any queue or priority."""
        with self._lock:
            for (of, name), head in self._by_queue.items():
                if of == ns and queue in (None, name) and (priority is None or priority > head.priority):
                    head.version += 1
                    head.seq = None
