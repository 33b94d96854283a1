"""Which row a claim takes: the next one in the queue's order that its worker does not leave for others.

A worker leaves a job for the worker that holds its notebook, for the workers of its owner
(`division`), for a worker that suits the job better (`inventories`), or for a newer release.

The holders of a store. Each is an empty journal in the namespace `RESERVED`, whose ``stem`` is JSON.

A holder renews its record for as long as it keeps the process, so the record of a killed worker expires.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.planes.contract import ClaimSpec, check_name
from lakeshore.planes.holders import NOTICED_SECONDS, Holder, Wish
from lakeshore.planes.owners import FAIR
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.division import Division, Memory, PersonalWorkers
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.store.inventories import PresenceStore
from lakeshore.planes.workers import DescribedWorker, has_died, is_automatic, share_of
from lakeshore.wire.envelope import version_in
from lakeshore.wire.versions import WIRE_VERSION

_FIRST_PAGE: Final = 16
_MOST_LEFT: Final = 1000
"""How many jobs a claim looks past when it leaves them for other workers. It holds the write lock."""
_COLDEST = 5e-324
"""Replaces temperature 0. Every difference in priority becomes infinite, so the highest is chosen."""
_DUE_DELAYED = 2
"""The `kind` of a delayed row that is due, in the statements ``heads_fifo`` and ``heads_filo``."""
_HEADS: Final = {"fifo": ("heads_fifo", -1), "priority": ("heads_fifo", -1), "filo": ("heads_filo", 1)}
"""For each order, the statement that finds the first jobs, and the sign of `seq` when ranking them."""
_MOST_JOBS: Final = 500_000
_MOST_OWNERS: Final = 1000
_MOST_LAPSED: Final = 100
_MOST_OF_OWNER: Final = 100
"""How many jobs of one owner a worker looks past, if it leaves them for other workers."""
FREE_SECONDS = 3.0
"""How long a holder leaves a job for a free worker."""
START_SECONDS = 10.0
"""How long a holder leaves a job for a worker that an agent has yet to start."""
_MOST_KNOWN_JOBS: Final = 100_000
SILENT_SECONDS = 12.0
"""A holder that has not renewed its record for this long is gone. A local death is seen at once."""
_RENEW_SECONDS: Final = 3.0
_FORGET_SECONDS: Final = 3600.0
_MOST_CACHED: Final = 1000


class ChoiceStore(PresenceStore):
    """The part of a store that chooses the rows of claims."""

    _member: str | None = None
    """The user whose jobs alone this object claims. Only a server sets it."""

    def may_skip(self, queue: str, worker_id: str) -> bool:
        """Return whether a worker that has just tried to claim may skip some of the queue's jobs."""
        return (
            share_of(worker_id) is not None
            or self._newest_taken(queue) is not None
            or self._inventories.was_mixed(self._ns, queue)
            or self._queue_holders.had_any(self._ns, queue)
            or self._personal_workers.had_any(self._ns, queue)
        )

    def _newest_taken(self, queue: str) -> int | None:
        """Return the highest version of a job that a claim takes, or None if it need not look at versions."""
        return WIRE_VERSION if (self._ns, queue) in self._job_versions.newer_queues else None

    @cached_property
    def _job_versions(self) -> JobVersions:
        return JobVersions()

    @cached_property
    def _personal_workers(self) -> PersonalWorkers:
        return PersonalWorkers()

    @cached_property
    def _division_memory(self) -> Memory:
        return Memory()

    @cached_property
    def _queue_holders(self) -> QueueHolders:
        return QueueHolders()

    @cached_property
    def _seen_jobs(self) -> SeenJobs:
        return SeenJobs()

    def _new_claim(self, spec: ClaimSpec, worker_id: str, after: str | None) -> dict[str, Any]:
        """Return the statement parameters for a claim at the current time."""
        now, mono = self._now(), self._lease_clock()
        return {
            "ns": self._ns,
            "queue": spec.queue,
            "worker": worker_id,
            "kind": spec.kind,
            "compares": self._compares(worker_id),
            "member": self._member,
            "newest": self._newest_taken(spec.queue),
            "after": after,
            "until": mono + spec.lease,
            "boot": self._lease_epoch(),
            "now": now,
            "mono": mono,
        }

    def _next_row(self, tx: Transaction, spec: ClaimSpec, params: dict[str, Any]) -> int | None:
        """Return the row to claim: a random draw, or the better of the first ready and first expired row."""
        if spec.kind == FAIR:
            return next_in_turn(tx, params)
        if spec.kind == "boltzmann":
            tx.rows("promote", params)
            return self._draw(tx, spec, params)
        statement, sign = _HEADS[spec.kind]
        heads = tx.rows(statement, params)
        if heads and heads[-1].kind == _DUE_DELAYED:
            tx.rows("promote", params)
            heads = tx.rows(statement, params)
        if len(heads) > 1:
            heads.sort(key=lambda head: (head.priority, sign * head.seq))
        return heads[-1].seq if heads else None

    def _sample(self, spec: ClaimSpec) -> int | None:
        """Draw a row for a boltzmann claim, outside the write lock. The claim checks that it is still due."""
        if spec.kind != "boltzmann":
            return None
        params = self._new_claim(spec, "", None)
        return self._read(lambda tx: self._draw(tx, spec, params))

    def _draw(self, tx: Transaction, spec: ClaimSpec, params: dict[str, Any]) -> int | None:
        rows = tx.rows("sample", {**params, "temperature": max(spec.temperature, _COLDEST)})
        return rows[0].seq if rows else None

    def _chosen(
        self, tx: Transaction, params: dict[str, Any], seq: int | None, *, lapsed: bool = False
    ) -> int | None:
        """Return `seq` if the claiming worker accepts that row, and otherwise the next row that it accepts.

        The next row is the oldest one with the highest priority, unless owners take turns. With `lapsed`,
        only rows with an expired lease are considered.
        """
        affinity = self._affinity(tx, params)
        leaves = self._leaving(tx, params) if affinity is None else affinity.leaves
        newest = params["newest"]
        if leaves is None and newest is None:
            return seq

        def can_run(seq: int) -> bool:
            return newest is None or self._job_versions.of(tx, seq) <= newest

        def accepts(seq: int) -> bool:
            return can_run(seq) and (leaves is None or not leaves(seq))

        def considered(statement: str) -> Iterator[Row]:
            # Any number of jobs may be waiting for an upgrade, so they do not count.
            return islice((row for row in offered(tx, statement, params) if can_run(row.seq)), _MOST_LEFT)

        if seq is None:
            # On PostgreSQL, a holder's cell is invisible while a worker that will leave it has it locked.
            if lapsed or affinity is None or affinity.own is None:
                return None
        elif accepts(seq):
            return seq

        division = self._division(tx, params)
        # On PostgreSQL, the workers of two owners may each have locked the row that the other wants.
        locking = "try_claimable" if params["kind"] == FAIR or division is not None else "lock_claimable"

        def first(rows: Iterator[Row]) -> Row | None:
            for row in rows:
                is_wanted = accepts(row.seq) and self._is_in_share(tx, params["worker"], row.seq)
                if is_wanted and tx.rows(locking, {**params, "seq": row.seq}):
                    return row
            return None

        expired = first(considered("offered_lapsed"))
        ready = None if lapsed else first(_ready_rows(tx, params, division, considered("offered_oldest")))
        if ready and division and division.gives_way(ready.seq, self._leaving_of(tx, params)):
            ready = None
        best = max(filter(None, (expired, ready)), key=attrgetter("priority"), default=None)
        return None if best is None else best.seq

    def _takes_first(self, tx: Transaction, params: dict[str, Any], n: int) -> bool:
        """Return whether the claiming worker accepts all of the first `n` ready rows."""
        return params["newest"] is None and self._leaving(tx, params) is None

    def _compares(self, worker_id: str) -> bool:
        """Return whether a worker leaves jobs for better workers. An automatic worker never does."""
        return self._is_described(worker_id) and not is_automatic(worker_id)

    def _is_in_share(self, tx: Transaction, worker_id: str, seq: int) -> bool:
        """Return whether a row is among the jobs that a worker accepts. See `planes.workers.Share`."""
        return True

    def _leaving(self, tx: Transaction, params: dict[str, Any]) -> Callable[[int], bool] | None:
        """Return a function that says whether the claimant leaves a row, or None if it leaves no rows."""
        division = self._division(tx, params)

        def accepts(worker_id: str, seq: int) -> bool:
            is_left = division is not None and division.leaves(worker_id, seq)
            return not is_left and self._is_in_share(tx, worker_id, seq)

        is_outdone = self._inventories.leaving(tx, params, accepts) if params["compares"] else None
        if division is None:
            return is_outdone
        worker_id = params["worker"]
        return lambda seq: division.leaves(worker_id, seq) or (is_outdone is not None and is_outdone(seq))

    def _leaving_of(self, tx: Transaction, params: dict[str, Any]) -> Callable[[str, int], bool]:
        """Like `_leaving`, for any worker of the claimant's queue."""

        @cache
        def leaving_of(worker_id: str) -> Callable[[int], bool] | None:
            if worker_id == params["worker"]:
                return self._leaving(tx, params)
            other = {"worker": worker_id, "compares": not is_automatic(worker_id), "member": None}
            return self._leaving(tx, params | other)

        return lambda worker_id, seq: (leaves := leaving_of(worker_id)) is not None and leaves(seq)

    def _division(self, tx: Transaction, params: dict[str, Any]) -> Division | None:
        """Return how a claim respects the personal workers of its queue, or None if it has never had any."""
        personal = self._personal_workers.present(tx, params)
        if params["member"] is not None:  # what a member may claim must not depend on a cache
            personal = {**(personal or {}), params["worker"]: params["member"]}
        if personal is None:
            return None
        read_workers = partial(self._inventories.present, tx, params)
        return Division(
            tx=tx, params=params, personal=personal, memory=self._division_memory, read_workers=read_workers
        )

    def _affinity(self, tx: Transaction, params: dict[str, Any]) -> Affinity | None:
        """Return how a claim respects the holders of its queue, or None if the queue has none."""
        holders = self._queue_holders.find(tx, params["ns"], params["queue"], params["now"])
        if not holders:
            return None
        division = self._division(tx, params)

        def is_in_share(worker_id: str, seq: int) -> bool:
            is_foreign = division is not None and division.is_foreign(worker_id, seq)
            return not is_foreign and self._is_in_share(tx, worker_id, seq)

        return Affinity(
            tx=tx,
            worker_id=params["worker"],
            holders=holders,
            jobs=self._seen_jobs,
            read_workers=partial(self._inventories.present, tx, params),
            is_in_share=is_in_share,
            is_outdone=self._leaving_of(tx, params),
        )


def _ready_rows(
    tx: Transaction, params: dict[str, Any], division: Division | None, oldest: Iterator[Row]
) -> Iterator[Row]:
    """Return the ready rows that a claim considers if it has left the first one, in their order."""
    if division is not None:
        return division.offered() if division.is_personal else chain(division.offered(), oldest)
    return chain(offered_in_turn(tx, params), oldest) if params["kind"] == FAIR else oldest


def offered(tx: Transaction, statement: str, params: dict[str, Any]) -> Iterator[Row]:
    """Yield the rows of one of the ``offered`` statements, which are read in growing pages."""
    skipped, n = 0, _FIRST_PAGE
    while rows := tx.rows(statement, {**params, "n": n, "skipped": skipped}):
        yield from rows
        skipped, n = skipped + n, 8 * n


class JobVersions:
    """What the claims of one store know about the versions of its jobs.

    Attributes
    ----------
    newer_queues : set of (namespace, queue)
        The queues that have had a job of a newer release than this one. In the others, a worker of this
        release claims without looking at versions, which lets it claim a batch in one statement.
    """

    def __init__(self) -> None:
        self.newer_queues: set[tuple[str, str]] = set()
        self._known: dict[int, int] = {}  # row numbers are never reused

    def of(self, tx: Transaction, seq: int) -> int:
        """Return the version of a row's envelope."""
        version = self._known.get(seq)
        if version is None:
            rows = tx.rows("envelope_start", {"seq": seq})
            version = version_in(bytes(rows[0].start or b"")) if rows else 1
            remember(self._known, seq, version, most=_MOST_JOBS)
        return version


# The claim order "fair", in which the owners of a queue's jobs take turns.
#
# 1. The highest priority goes first. Within it, a job whose lease has expired is next, since it had its turn.
# 2. Then comes the owner with the fewest running jobs in the queue, and then the one served least recently.
# 3. Each owner's jobs start oldest first. All jobs without an owner count as those of one owner.
#
# The index ``ready_by_owner`` leaves out the rows whose owner is NULL, so queues without owners do not pay
# for it. A job without an owner gets the empty owner instead if it is submitted behind a job that has an
# owner. Any other such job is found at the head of the queue.


def next_in_turn(tx: Transaction, params: dict[str, Any]) -> int | None:
    """Return the row to claim, locked until the commit."""
    tx.rows("promote", params)
    while True:
        owners = tx.rows("owners_in_turn", {**params, "n": 1})
        for row in tx.rows("offered_lapsed", {**params, "n": _MOST_LAPSED, "skipped": 0}):
            is_first = not owners or row.priority >= owners[0].priority
            if is_first and tx.rows("try_claimable", {**params, "seq": row.seq}):
                return int(row.seq)
        if not owners:
            return None
        # On PostgreSQL, another transaction may claim or cancel the row first.
        for row in _jobs_of(tx, params, owners[0], 1):
            if tx.rows("lock_claimable", {**params, "seq": row.seq}):
                return int(row.seq)


def offered_in_turn(tx: Transaction, params: dict[str, Any]) -> Iterator[Row]:
    """Yield the first ready rows of each owner in turn, for a worker that accepts only some jobs."""
    for owner in tx.rows("owners_in_turn", {**params, "n": _MOST_OWNERS}):
        yield from _jobs_of(tx, params, owner, _MOST_OF_OWNER)


def _jobs_of(tx: Transaction, params: dict[str, Any], owner: Row, n: int) -> list[Row]:
    if owner.owned_by is None:
        return tx.rows("offered_oldest", {**params, "n": 1, "skipped": 0})
    wanted = {"owner": owner.owned_by, "priority": owner.priority, "n": n, "skipped": 0}
    return tx.rows("offered_of_owner", params | wanted)


# Which jobs a claim leaves for other workers, so that notebooks keep their processes.
#
# - A cell is left for the holder of its kernel's process. Another worker may take it if that holder is busy,
#   unless the cell needs objects that exist only there.
# - A holder leaves all other jobs for a free worker that holds nothing. It does so only for a few seconds,
#   because that worker may have died, or may fail to start.


class _Job(NamedTuple):
    """The wish of a job if it is a cell, and the monotonic time at which a claim first considered the job."""

    wish: Wish | None
    seen_at: float


class SeenJobs:
    """What the claims of one store know about the jobs that they have considered."""

    def __init__(self) -> None:
        self._jobs: dict[int, _Job] = {}  # row numbers are never reused

    def get(self, tx: Transaction, seq: int, has_cell_tag: bool | None) -> _Job:
        """Return the facts about a row. Only the envelope of a cell is read."""
        job = self._jobs.get(seq)
        if job is None:
            if has_cell_tag is None:
                has_cell_tag = tx.rows("has_cell_tag", {"seq": seq})[0].has_cell_tag
            rows = tx.rows("parent_and_envelope", {"seq": seq}) if has_cell_tag else []
            wish = Wish.in_envelope(rows[0].envelope) if rows else None
            job = remember(self._jobs, seq, _Job(wish, time.monotonic()), most=_MOST_KNOWN_JOBS)
        return job


@dataclass(kw_only=True)
class Affinity:
    """The decisions of one claim by `worker_id`, in a queue that has `holders`.

    Attributes
    ----------
    read_workers : callable
        Returns the present workers of the queue.
    is_in_share : callable
        Returns whether a worker accepts a row at all.
    is_outdone : callable
        Returns whether a worker leaves a row for one that has the packages that the job uses.
    """

    tx: Transaction
    worker_id: str
    holders: Sequence[Holder]
    jobs: SeenJobs
    read_workers: Callable[[], list[DescribedWorker]]
    is_in_share: Callable[[str, int], bool]
    is_outdone: Callable[[str, int], bool]

    @cached_property
    def own(self) -> Holder | None:
        """The record of the claiming worker, if it is a holder."""
        return next((holder for holder in self.holders if holder.worker_id == self.worker_id), None)

    @cached_property
    def _workers(self) -> list[DescribedWorker]:
        return self.read_workers()

    def leaves(self, seq: int, has_cell_tag: bool | None = None) -> bool:
        """Return whether the claiming worker leaves a row for another worker."""
        job = self.jobs.get(self.tx, seq, has_cell_tag)
        holder = None if job.wish is None else self._holder_for(job.wish, seq)
        if holder is not None:
            return holder.worker_id != self.worker_id
        if self.is_outdone(self.worker_id, seq):
            return True
        return self.own is not None and time.monotonic() < job.seen_at + self._patience(self.own, seq)

    def _holder_for(self, wish: Wish, seq: int) -> Holder | None:
        """Return the holder that must run a cell, or None if any worker may."""
        holder = wish.holder_among(self.holders)
        if holder is None or not self.is_in_share(holder.worker_id, seq):
            return None
        if wish.waits_for(holder):
            return holder
        if self.is_outdone(holder.worker_id, seq):
            return None
        if holder is self.own:
            return holder
        is_busy = any(worker.is_busy for worker in self._workers if worker.worker_id == holder.worker_id)
        return None if is_busy else holder

    def _patience(self, own: Holder, seq: int) -> float:
        """Return the seconds for which the claiming holder leaves a job that is not its notebook's."""
        holding = {holder.worker_id for holder in self.holders}
        has_free_worker = any(
            self.is_in_share(worker.worker_id, seq) and not self.is_outdone(worker.worker_id, seq)
            for worker in self._workers
            if not worker.is_busy and worker.worker_id not in holding
        )
        if has_free_worker:
            # A worker that was just started for this job appears late, and must still get it.
            return FREE_SECONDS if own.n_slots == 1 else START_SECONDS
        n_started = sum(
            worker.host == own.host for worker in self._workers if worker.worker_id != own.worker_id
        )
        return START_SECONDS if n_started + 1 < own.n_slots else 0.0


def _prefix(ns: str, queue: str | None) -> str:
    of_namespace = f"holder-of-{len(ns)}-{ns}-"
    return of_namespace if queue is None else f"{of_namespace}{len(queue)}-{queue}-"


def record_range(ns: str, queue: str | None) -> dict[str, str]:
    """Return the statement parameters that select the records of one queue, or of all queues."""
    prefix = _prefix(ns, queue)
    return {"notes": RESERVED, "low": prefix, "high": f"{prefix[:-1]}."}  # "." follows "-"


def _notes(tx: Transaction, ns: str, queue: str | None) -> list[Row]:
    return tx.rows("notes_between", record_range(ns, queue))


def _holder_in(note: Row) -> Holder | None:
    with contextlib.suppress(ValueError):  # a damaged record must not stop claims
        return Holder.from_data(json.loads(note.stem))
    return None


def _living(tx: Transaction, ns: str, queue: str | None, now: float) -> list[Holder]:
    holders = [_holder_in(note) for note in _notes(tx, ns, queue) if note.posted_at > now - SILENT_SECONDS]
    return [holder for holder in holders if holder is not None and not has_died(holder.worker_id)]


class QueueHolders:
    """Finds the holders of a queue for its claims. That a queue has none is remembered for a short time."""

    def __init__(self) -> None:
        self._none_until: dict[tuple[str, str], float] = {}
        self._with_holders: set[tuple[str, str]] = set()

    def find(self, tx: Transaction, ns: str, queue: str, now: float) -> list[Holder]:
        """Return the holders of a queue that have not been released."""
        if time.monotonic() < self._none_until.get((ns, queue), 0.0):
            return []
        until = time.monotonic() + NOTICED_SECONDS
        holders = [each for each in _living(tx, ns, queue, now) if not each.is_released]
        if holders:
            self._with_holders.add((ns, queue))
            return holders
        remember(self._none_until, (ns, queue), until, most=_MOST_CACHED)
        self._with_holders.discard((ns, queue))
        return []

    def had_any(self, ns: str, queue: str) -> bool:
        """Return whether the last call of `find` for a queue returned holders."""
        return (ns, queue) in self._with_holders


class HolderStore(StoreBase):
    """The methods of a plane that report, list and release holders."""

    def holders(self) -> list[Holder]:
        """Return the holders that are alive. See `BasePlane.holders`."""
        return self._read(lambda tx: _living(tx, self._ns, None, self._now()))

    def report_holder(self, holder: Holder) -> bool:
        """Record or renew a holder. See `BasePlane.report_holder`."""
        note = self._note_of(holder.queue, holder.worker_id)
        if note is None:
            self._write(lambda tx: self._add(tx, holder), durable=False)
            return False
        before = _holder_in(note)
        if before is not None and (before.process, before.pid) == (holder.process, holder.pid):
            holder = holder._replace(is_released=before.is_released)
        if holder != before or note.posted_at < self._now() - _RENEW_SECONDS:
            self._swap(note, holder)  # if a release has come between, the next report sees it
        return holder.is_released

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Delete the record of a holder. See `BasePlane.forget_holder`."""
        note = self._note_of(queue, worker_id)
        if note is not None:
            self._write(lambda tx: tx.rows("drop_note", {"jid": note.jid}), durable=False)

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a holder to end a process. See `BasePlane.release_holder`."""
        while (note := self._note_of(queue, worker_id)) is not None:
            holder = _holder_in(note)
            if holder is None or holder.process != process:
                break
            if self._swap(note, holder._replace(is_released=True)):
                return True
        return False

    def _note_of(self, queue: str, worker_id: str) -> Row | None:
        id = _prefix(self._ns, check_name(queue, "queue")) + check_name(worker_id, "worker_id")
        params = {"ns": RESERVED, "id": id}
        notes = self._read(lambda tx: tx.rows("note", params))
        return notes[0] if notes else None

    def _add(self, tx: Transaction, holder: Holder) -> None:
        """Record a new holder, and delete the records that killed workers have left."""
        now = self._now()
        for note in _notes(tx, self._ns, None):
            if note.posted_at < now - _FORGET_SECONDS:
                tx.rows("drop_note", {"jid": note.jid})
        id = _prefix(self._ns, holder.queue) + holder.worker_id
        params = {"ns": RESERVED, "id": id, "stem": json.dumps(holder._asdict()), "now": now}
        if not tx.update("renew_note", params):
            tx.insert("open_journal", {**params, "n": 0})

    def _swap(self, note: Row, holder: Holder) -> bool:
        """Replace a record unless it has changed since it was read. Return whether it was replaced."""
        params = {"jid": note.jid, "old": note.stem, "stem": json.dumps(holder._asdict()), "now": self._now()}
        return bool(self._write(lambda tx: tx.update("swap_note", params), durable=False))
