"""How a queue's jobs are divided among shared workers and the personal workers of members.

- A personal worker takes only the jobs of its owner.
- A shared worker leaves the jobs of an owner who has personal workers. If those are gone, it still leaves the
  jobs that are tied to them; see `lakeshore.planes.own_jobs`.
- Exclusive workers ask for a job whenever their GPU is free, in no particular order. In the fair order, such
  a worker therefore gets nothing while an owner's turn comes first whose worker waits for the same GPU.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.planes.own_jobs import Ties
from lakeshore.planes.owners import FAIR
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.workers import PRESENT_SECONDS, DescribedWorker, is_gone

GIVE_WAY_SECONDS = 5.0
"""How long a free GPU is kept for another worker, which may be suspended or may have lost its network."""
_PAUSE_SECONDS: Final = 3.0
"""If a worker has not asked for this long, its GPU has had another job meanwhile."""
_MOST_OF_OWNER: Final = 100
_MOST_READY: Final = 1000
_MOST_JOBS: Final = 100_000
_MOST_WORKERS: Final = 10_000
KNOWN_SECONDS = 1.0
"""How long claims rely on a list of a queue's personal workers."""
_RENEW_SECONDS: Final = 600.0
_MOST_CACHED: Final = 1000


class _Head(NamedTuple):
    """The first ready job of an owner. Jobs without an owner have the owner ""."""

    owner: str
    row: Row


class _Wait(NamedTuple):
    """The row to which a worker gives way, and the monotonic times of its first and last request."""

    seq: int
    since: float
    asked_at: float


class Memory:
    """What the claims of one store remember. Row numbers are never reused, and a row keeps its owner."""

    def __init__(self) -> None:
        self._owners: dict[int, str] = {}
        self._ties: dict[int, Ties] = {}
        self._waits: dict[str, _Wait] = {}

    def owner_of(self, tx: Transaction, seq: int) -> str:
        """Return the owner of a row, or "" if it has none."""
        owner = self._owners.get(seq)
        if owner is None:
            rows = tx.rows("owner_of_row", {"seq": seq})
            owner = remember(self._owners, seq, (rows and rows[0].owned_by) or "", most=_MOST_JOBS)
        return owner

    def ties_of(self, tx: Transaction, seq: int) -> Ties:
        """Return what ties a row to the workers of its owner."""
        ties = self._ties.get(seq)
        if ties is None:
            rows = tx.rows("parent_and_envelope", {"seq": seq})
            ties = Ties.in_envelope(rows[0].envelope if rows else None)
            remember(self._ties, seq, ties, most=_MOST_JOBS)
        return ties

    def keeps_waiting(self, worker_id: str, seq: int) -> bool:
        """Record that a worker gives way to a row, and return whether it has not yet done so for too long."""
        now, wait = time.monotonic(), self._waits.get(worker_id)
        is_same = wait is not None and wait.seq == seq and now < wait.asked_at + _PAUSE_SECONDS
        since = wait.since if wait is not None and is_same else now
        remember(self._waits, worker_id, _Wait(seq, since, now), most=_MOST_WORKERS)
        return now < since + GIVE_WAY_SECONDS


@dataclass(kw_only=True)
class Division:
    """The decisions of one claim, in a queue that has had personal workers.

    Attributes
    ----------
    params : dict
        The parameters of the claim.
    personal : mapping
        The owners of the present personal workers, by worker id.
    read_workers : callable
        Returns the present workers of the queue.
    """

    tx: Transaction
    params: dict[str, Any]
    personal: Mapping[str, str]
    memory: Memory
    read_workers: Callable[[], list[DescribedWorker]]

    @cached_property
    def _workers(self) -> dict[str, DescribedWorker]:
        return {worker.worker_id: worker for worker in self.read_workers()}

    @cached_property
    def _served(self) -> frozenset[str]:
        return frozenset(self.personal.values())

    @property
    def is_personal(self) -> bool:
        """Whether the claiming worker is a personal one."""
        return self.params["worker"] in self.personal

    def is_foreign(self, worker_id: str, seq: int) -> bool:
        """Return whether a worker is a personal one, and a row is not of its owner."""
        member = self.personal.get(worker_id)
        return member is not None and member != self.memory.owner_of(self.tx, seq)

    def leaves(self, worker_id: str, seq: int) -> bool:
        """Return whether a worker leaves a row to the workers of the other kind, or of another member."""
        if worker_id in self.personal:
            return self.is_foreign(worker_id, seq)
        owner = self.memory.owner_of(self.tx, seq)
        if not owner:
            return False
        if owner in self._served:
            return True
        ties = self.memory.ties_of(self.tx, seq)
        worker = None if ties.needed is None else self._workers.get(worker_id)
        return bool(ties.against(None if worker is None else worker.inventory))

    def offered(self) -> Iterator[Row]:
        """Yield the first ready rows of each owner that the claiming worker might serve, in their order."""
        member = self.personal.get(self.params["worker"])
        if member is None:
            for head in self._heads:
                yield head.row
                yield from self._jobs_of(head.owner, head.row.priority, _MOST_OF_OWNER)
        elif member in self._priorities:
            yield from self._jobs_of(member, self._priorities[member], _MOST_OF_OWNER)
            wanted = {"owner": member, "n": _MOST_READY, "skipped": 0}
            yield from self.tx.rows("offered_to_owner", self.params | wanted)

    def gives_way(self, seq: int, leaves: Callable[[str, int], bool]) -> bool:
        """Return whether the claiming worker waits instead of taking a ready row.

        `leaves` says whether a worker leaves a row for any reason.
        """
        worker_id, owner = self.params["worker"], self.memory.owner_of(self.tx, seq)
        if self.params["kind"] != FAIR or not self._rivals:
            return False
        for head in self._heads:
            if head.owner == owner:
                break
            if any(not leaves(rival, head.row.seq) for rival in self._rivals):
                return self.memory.keeps_waiting(worker_id, head.row.seq)
        return False

    @cached_property
    def _rivals(self) -> list[str]:
        """The other workers whose next job would run on the GPU of the claiming worker.

        One that still seems to have a job on that free GPU is about to report the end of the job.
        """
        places = {
            id: (worker.host, worker.inventory.gpu_reports[0].id)
            for id, worker in self._workers.items()
            if worker.inventory.is_exclusive and worker.inventory.gpu_reports
        }
        own = places.pop(self.params["worker"], None)
        return [id for id, place in places.items() if place == own]

    @cached_property
    def _priorities(self) -> dict[str, float]:
        """The highest priority of each owner's ready jobs."""
        return {row.owner_name: row.priority for row in self.tx.rows("owner_heads", self.params)}

    @cached_property
    def _heads(self) -> list[_Head]:
        """The first job of each owner, whatever its priority, in the order of the claim."""
        tx, params = self.tx, self.params
        heads = [
            _Head(owner, row)
            for owner, priority in self._priorities.items()
            for row in self._jobs_of(owner, priority, 1)
        ]
        heads += [_Head("", row) for row in tx.rows("first_unowned", {**params, "n": _MOST_READY})]
        running: dict[str, int] = {}
        served_at: dict[str, float] = {}
        if params["kind"] == FAIR and len(heads) > 1:
            running = {row.owned_by: row.n for row in tx.rows("running_by_owner", params)}
            served_at = {row.owned_by: row.served_at for row in tx.rows("turns", params)}

        def rank(head: _Head) -> tuple[float, int, float, int]:
            return -head.row.priority, running.get(head.owner, 0), served_at.get(head.owner, 0), head.row.seq

        return sorted(heads, key=rank)

    def _jobs_of(self, owner: str, priority: float, n: int) -> list[Row]:
        wanted = {"owner": owner, "priority": priority, "n": n, "skipped": 0}
        return self.tx.rows("offered_of_owner", self.params | wanted)


# Which member has started which worker. Each record is an empty journal in `RESERVED`. A server writes the
# record with the presence of a member's worker. Its ``stem`` is the member's name. Another record marks the
# worker's queue, so that the claims in other queues need only one lookup.


class _Known(NamedTuple):
    """A result of `PersonalWorkers.present`, which is valid `until` a monotonic time."""

    owners: dict[str, str] | None
    until: float


def _prefix(ns: str) -> str:
    return f"owner-of-{len(ns)}-{ns}-"


def _mark(params: dict[str, Any]) -> dict[str, Any]:
    return {"ns": RESERVED, "id": f"personal-{len(params['ns'])}-{params['ns']}-{params['queue']}"}


def _write(tx: Transaction, note: dict[str, Any]) -> None:
    """Create a record, or renew it so that it is not pruned."""
    before = tx.rows("note", note)
    if not before:
        tx.insert("open_journal", {**note, "n": 0})
    elif before[0].posted_at < note["now"] - _RENEW_SECONDS:
        tx.update("renew_note", note)


def owner_of(tx: Transaction, ns: str, worker_id: str) -> str | None:
    """Return the member who has used a worker id, or None if no member has."""
    notes = tx.rows("note", {"ns": RESERVED, "id": _prefix(ns) + worker_id})
    return str(notes[0].stem) if notes else None


def all_owners(tx: Transaction, ns: str) -> dict[str, str]:
    """Return the owners of a namespace's personal workers by worker id, including workers that are gone."""
    rows = tx.rows("worker_owners", {"ns": ns, "notes": RESERVED, "prefix": _prefix(ns)})
    return {row.worker_id: row.stem for row in rows}


def only_members_served(tx: Transaction, params: dict[str, Any]) -> set[str] | None:
    """Return the members who have workers for a queue, or None if it has none or also a shared worker."""
    if not tx.rows("note", _mark(params)):
        return None
    owners = _read_present(tx, params)
    for row in tx.rows("workers", params):
        is_active = row.running or row.seen_at > params["now"] - PRESENT_SECONDS
        if row.worker_id not in owners and is_active and not is_gone(row._asdict()):
            return None
    return set(owners.values()) or None


class PersonalWorkers:
    """Writes the records of one store, and caches what claims need."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], _Known] = {}

    def put(self, tx: Transaction, params: dict[str, Any], member: str) -> None:
        """Record that the worker in `params` belongs to a member."""
        key, content = (params["ns"], params["queue"]), {"stem": member, "now": params["now"]}
        known = self._known.get(key)
        if known is not None and params["worker"] not in (known.owners or ()):
            self._known.pop(key, None)
        _write(tx, {"ns": RESERVED, "id": _prefix(params["ns"]) + params["worker"], **content})
        _write(tx, _mark(params) | content)

    def present(self, tx: Transaction, params: dict[str, Any]) -> dict[str, str] | None:
        """Return the owners of the personal workers that poll a queue or run its jobs, by worker id.

        Returns None if the queue has never had such a worker.
        """
        key = params["ns"], params["queue"]
        known = self._known.get(key)
        if known is None or time.monotonic() >= known.until:
            owners = _read_present(tx, params) if tx.rows("note", _mark(params)) else None
            known = _Known(owners, time.monotonic() + KNOWN_SECONDS)
            remember(self._known, key, known, most=_MOST_CACHED)
        return known.owners

    def had_any(self, ns: str, queue: str) -> bool:
        """Return whether the last call of `present` for a queue returned anything but None."""
        known = self._known.get((ns, queue))
        return known is not None and known.owners is not None

    def has_none(self, ns: str, queue: str) -> bool:
        """Return whether `present` would return None for a queue, without needing the database."""
        known = self._known.get((ns, queue))
        return known is not None and known.owners is None and time.monotonic() < known.until


def _read_present(tx: Transaction, params: dict[str, Any]) -> dict[str, str]:
    where = {"notes": RESERVED, "prefix": _prefix(params["ns"]), "cut": params["now"] - PRESENT_SECONDS}
    rows = tx.rows("described_workers", params | where)
    return {row.worker_id: row.stem for row in rows if not is_gone(row._asdict())}
