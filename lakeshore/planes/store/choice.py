"""Which row a claim takes: the next one in the queue's order that its worker does not leave for others.

A worker leaves a job for the worker that holds its notebook (`affinity`), for the workers of its owner
(`division`), for a worker that suits the job better (`inventories`), or for a newer release (`job_versions`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, cached_property, partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final

from lakeshore.planes.contract import ClaimSpec
from lakeshore.planes.owners import FAIR
from lakeshore.planes.store import turns
from lakeshore.planes.store.affinity import Affinity, SeenJobs
from lakeshore.planes.store.division import Division, Memory
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.store.holders import QueueHolders
from lakeshore.planes.store.job_versions import JobVersions
from lakeshore.planes.store.personal_workers import PersonalWorkers
from lakeshore.planes.store.presence import PresenceStore
from lakeshore.planes.workers import is_automatic, share_of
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
            return turns.next_row(tx, params)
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
    return chain(turns.offered(tx, params), oldest) if params["kind"] == FAIR else oldest


def offered(tx: Transaction, statement: str, params: dict[str, Any]) -> Iterator[Row]:
    """Yield the rows of one of the ``offered`` statements, which are read in growing pages."""
    skipped, n = 0, _FIRST_PAGE
    while rows := tx.rows(statement, {**params, "n": n, "skipped": skipped}):
        yield from rows
        skipped, n = skipped + n, 8 * n
