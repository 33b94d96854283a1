"""`NamespaceStore`: one namespace of an open store, with the queries that only a server needs.

A server stores its own data, such as tokens and who made each claim, as rows and journals in `RESERVED`, a
namespace that clients cannot access. All servers of a store share this data, and backups include it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeVar

from lakeshore.base.caching import remember
from lakeshore.errors import DispatchError
from lakeshore.inventory import Inventory
from lakeshore.operations.followed import Followed
from lakeshore.planes import protocol
from lakeshore.planes.contract import (
    CHECKPOINT_SUFFIX,
    SIBLINGS,
    Claimed,
    ClaimSpec,
    JobRow,
    Submission,
    WorkerRow,
    check_bytes,
    check_claim,
    check_id,
    check_name,
    check_seq,
    check_submission,
    check_writer,
    invocation_of,
)
from lakeshore.planes.store import division, journals
from lakeshore.planes.store.choice import Affinity, JobVersions, QueueHolders
from lakeshore.planes.store.division import PersonalWorkers
from lakeshore.planes.store.engine import CLOSED, RESERVED, Row, Transaction
from lakeshore.planes.store.inventories import Inventories
from lakeshore.planes.store.jobs import Store
from lakeshore.planes.store.lists import ALL
from lakeshore.planes.store.sentinels import BATCHED
from lakeshore.server.cache import QueryCache
from lakeshore.states import TERMINAL
from lakeshore.wire.versions import WIRE_VERSION

T = TypeVar("T")
_REPEATS: Final = 500
"""A retried call is recognized until this many other calls were made for its journal or by its worker."""
_PART_BYTES: Final = 256 * 1024
"""The approximate size of one read from a journal. A single frame may be larger."""
_PART_FRAMES: Final = 2000
COUNTED_ROWS: Final = 50_000
"""Counts of up to this many jobs are not cached."""
COUNT_SHARE: Final = 20
"""A larger count is cached for this multiple of the time that it took."""
_COUNT_SECONDS: Final = 10.0
"""The maximum time that a count is cached."""
_REUSABLE_SECONDS: Final = 28 * 86400.0
NO_TOKEN: Final = "-"  # noqa: S105 - not a secret
"""Recorded instead of a token's digest for a claim that was made without a token."""
Counts = dict[str, dict[str, int]]
"""The number of jobs, by queue and state."""
Frames = list[tuple[int, bytes]]
"""The frames of a journal, as ``(seq, frame)`` pairs."""


@dataclass(frozen=True, slots=True)
class Presence:
    """A worker's details for the list of workers, and what it supports: checkpoints, and jobs up to `wire`.

    A worker that `is_described` includes its `inventory` only in some of its requests.
    """

    host: str
    pid: int = 0
    version: str = ""
    resumes: bool = True
    wire: int = WIRE_VERSION
    is_described: bool = False
    inventory: Inventory | None = None


@dataclass(frozen=True, slots=True)
class Holder:
    """A job's state, the worker, fence and attempt of its last claim, and its row number.

    An id may be reused after its job is pruned, but a row number is never reused.
    """

    state: str
    worker_id: str | None
    fence: int
    attempt: int
    row: int


@dataclass(frozen=True, slots=True)
class IdempotencyKey:
    """Sixteen bytes that identify a call across its retries, so that the call is applied only once.

    `again` is true if an earlier try may have been applied.
    """

    nonce: bytes
    again: bool = False


class NamespaceStore(Store):
    """One namespace of `engine`, sharing its connections. `ns` is not validated, as it may be `RESERVED`.

    `presence` describes the claiming worker, and defaults to this process. `maker` is the digest of the
    claiming token, which is stored with each claim. With a `member`, only that user's jobs are claimed.
    """

    def __init__(
        self,
        engine: Store,
        ns: str,
        presence: Presence | None = None,
        maker: str | None = None,
        member: str | None = None,
    ) -> None:
        self.whole = self
        """The namespace with its private jobs, whose data must not reach the caller."""
        self._member = member
        self._engine, self._ns, self._presence, self._maker = engine, ns, presence, maker
        self._seen: dict[tuple[str, str], float] = {}
        self._notifier = engine._notifier

    def __repr__(self) -> str:
        return f"NamespaceStore({self._engine!r}, ns={self._ns!r})"

    @property
    def trusted(self) -> bool:
        """Whether the engine is trusted."""
        return self._engine.trusted

    def close(self) -> None:
        """Do nothing, because the engine is closed by its owner."""

    def _write(self, work: Callable[[Transaction], T], *, durable: bool = True) -> T:
        return self._engine._write(work, durable=durable)

    def _read(self, work: Callable[[Transaction], T]) -> T:
        return self._engine._read(work)

    def _now(self) -> float:
        return self._engine._now()

    def _lease_clock(self) -> float:
        return self._engine._lease_clock()

    def _lease_epoch(self) -> str:
        return self._engine._lease_epoch()

    def _freeing_space(self) -> AbstractContextManager[None]:
        return self._engine._freeing_space()

    def _after_deleting(self, ids: list[str], *, is_last: bool) -> None:
        """Do nothing. The routes for space remove the files of jobs."""

    def expired(self, older_than: float, states: Iterable[str]) -> set[str]:
        """Return the jobs that `prune` would delete."""
        params = {"ns": self._ns, "cut": self._now() - older_than, "limit": ALL, "owner": self._pruned_owner}
        return self._read(
            lambda tx: {row.id for state in states for row in tx.rows("prunable", params | {"state": state})}
        )

    def compact(self) -> None:
        """Compact the engine."""
        self._engine.compact()

    def _content_root(self) -> Path | None:
        return self._engine._content_root()

    def _address_shown(self) -> str:
        return self._engine._address_shown()

    @cached_property
    def _inventories(self) -> Inventories:
        return self._engine._inventories

    @cached_property
    def _queue_holders(self) -> QueueHolders:
        return self._engine._queue_holders

    @cached_property
    def _personal_workers(self) -> PersonalWorkers:
        return self._engine._personal_workers

    def _affinity(self, tx: Transaction, params: dict[str, Any]) -> Affinity | None:
        return self._engine._affinity(tx, params)

    def _is_described(self, worker_id: str) -> bool:
        return super()._is_described(worker_id) if self._presence is None else self._presence.is_described

    @cached_property
    def _job_versions(self) -> JobVersions:
        return self._engine._job_versions

    def _newest_taken(self, queue: str) -> int | None:
        if self._presence is not None and self._presence.wire < WIRE_VERSION:
            return self._presence.wire
        return super()._newest_taken(queue)

    def _takes_first(self, tx: Transaction, params: dict[str, Any], n: int) -> bool:
        return self._engine._takes_first(tx, params, n)

    def _chosen(
        self, tx: Transaction, params: dict[str, Any], seq: int | None, *, lapsed: bool = False
    ) -> int | None:
        return self._engine._chosen(tx, params, seq, lapsed=lapsed)

    def _note_presence(self, tx: Transaction, worker_id: str, queue: str) -> None:
        if self._presence is None:
            super()._note_presence(tx, worker_id, queue)
            return
        now = self._now()
        who = {"host": self._presence.host, "pid": self._presence.pid, "version": self._presence.version}
        tx.rows("seen", {"ns": self._ns, "worker": worker_id, "queue": queue, "now": now, **who})
        self._note_inventory(tx, worker_id, queue, self._presence.inventory)
        if self._member is not None:
            params = {"ns": self._ns, "worker": worker_id, "queue": queue, "now": now}
            self._personal_workers.put(tx, params, self._member)

    # -- queries ------------------------------------------------------------------

    seconds_until_due = Store._due_in
    queue_topic = Store._queue_topic
    end_topic = Store._end_topic
    journal_topic = Store._journal_topic

    @cached_property
    def job_counts(self) -> QueryCache[Counts]:
        """The result of `queues`, which is cached for a while if there are many jobs."""

        def keep(counts: Counts, took: float) -> float:
            rows = sum(sum(states.values()) for states in counts.values())
            return 0.0 if rows <= COUNTED_ROWS else min(COUNT_SHARE * took, _COUNT_SECONDS)

        return QueryCache(lambda: self.queues(), keep)

    @cached_property
    def followed(self) -> Followed:
        """The readers of the jobs that the web page displayed last."""
        return Followed(self)

    def moved(self) -> str | None:
        """Return the message that `lakeshore migrate` left in a closed store, or None if it is open."""

        def query(tx: Transaction) -> list[Row]:
            return tx.rows("moved_where", {}) if tx.rows("shown_version", {})[0].version == CLOSED else []

        rows = self._read(query)
        return str(rows[0].said) if rows else None

    def _workers(self, queue: str | None) -> list[WorkerRow]:
        rows = super()._workers(queue)
        owners = self._read(lambda tx: division.all_owners(tx, self._ns))
        for row in rows:
            if row["worker_id"] in owners:
                row["owner"] = owners[row["worker_id"]]
        return rows

    def check_readable(self, id: str) -> None:
        """Raise `Refusal` if the caller may not read a job. See `lakeshore.server.privacy`."""

    def private_among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the jobs that the caller may not read."""
        return set()

    def check_content(self, name: str) -> None:
        """Raise `Refusal` if the caller may not read a content."""

    def may_use_id(self, member: str, worker_id: str) -> bool:
        """Return whether a worker id is a member's own, or has not been used by another worker."""

        def query(tx: Transaction) -> bool:
            owner = division.owner_of(tx, self._ns, worker_id)
            if owner is not None:
                return owner == member
            seen_at = tx.rows("worker_seen", {"ns": self._ns, "worker": worker_id})[0].seen_at
            # The record of the owner is pruned if a job runs for a month.
            return seen_at is None or seen_at < self._now() - _REUSABLE_SECONDS

        return self._read(query)

    def holder(self, inv_id: str) -> Holder | None:
        """Return a job's state and last claim, or None if the job does not exist."""
        rows = self._read(lambda tx: tx.rows("holder", {"ns": self._ns, "id": inv_id}))
        row = self.row_of(inv_id)  # read last, so that a concurrently replaced row has no maker
        if not rows or row is None:
            return None
        job = rows[0]
        return Holder(job.state, job.worker_id, job.fence, job.attempt, row)

    def row_of(self, inv_id: str) -> int | None:
        """Return a job's row number, which is never reused, or None if the job does not exist."""
        rows = self._read(lambda tx: tx.rows("place", {"ns": self._ns, "id": inv_id}))
        return int(rows[0].seq) if rows else None

    def listed(self, inv_id: str) -> JobRow | None:
        """Return a job's row without its result, as `invocations` lists it, or None if it does not exist."""
        params = {"ns": self._ns, "id": check_id(inv_id)}

        def query(tx: Transaction) -> list[Row]:
            place = tx.rows("place", params)
            if not place:
                return []
            newest = {"queue": None, "state": None, "owner": None, "limit": 1, "window": 1}
            newest |= {"first": place[0].seq, "before": place[0].seq + 1}
            return tx.rows("list", {**params, **newest})

        rows = self._read(query)
        if not rows or rows[0].id != inv_id:
            return None
        row = self._job_row(rows[0])
        del row["result"]
        return row

    def is_ended(self, inv_id: str) -> bool:
        """Return whether a job has finished or does not exist, without reading its result."""
        holder = self.holder(inv_id)
        return holder is None or holder.state in TERMINAL

    def keyed(self, key: str, queues: Sequence[str]) -> list[str]:
        """Return the ids of the jobs that were submitted to these queues with a key."""
        params = [{"ns": self._ns, "queue": queue, "key": key} for queue in queues]
        return self._read(lambda tx: [row.id for each in params for row in tx.rows("find_key", each)])

    def next_frames(self, journal: str, since: int) -> tuple[Frames, bool]:
        """Return the next frames after `since`, and whether the journal is finished after them."""
        frames, finished = self._read(lambda tx: self._batch(tx, journal, since, _PART_BYTES))
        return frames[:_PART_FRAMES], finished and len(frames) <= _PART_FRAMES

    def last_frame(self, journal: str) -> bytes | None:
        """Return the last frame of a short journal, or None if it has no frames."""
        frames, _ = self.next_frames(journal, -1)
        return frames[-1][1] if frames else None

    def progress(self, cursors: Sequence[tuple[str, int]]) -> list[tuple[bool, bool]]:
        """Return for each journal whether it has frames after its cursor, and whether it is finished."""
        return [(since < last, finished) for _, since, last, finished in self.spans(cursors)]

    # -- writes -------------------------------------------------------------------

    def journal_put(
        self,
        journal: str,
        frames: Sequence[tuple[int | None, bytes, bool]],
        *,
        worker_id: str | None = None,
        fence: int | None = None,
        in_attempt: bool = False,
        lease: float | None = None,
        once: IdempotencyKey | None = None,
    ) -> tuple[int, bool]:
        """Append ``(seq, bytes, final)`` items in one transaction.

        Returns the last seq, and whether all of the frames already existed.

        Parameters
        ----------
        worker_id, fence
            The claim that must be current, as for `journal_append`.
        in_attempt : bool
            Whether the given and returned seqs count from 0 within the current attempt.
        lease : float, optional
            Also extend the lease to this many seconds from now.
        once : IdempotencyKey, optional
            If this is a retry of a call that was applied, nothing is appended.
        """
        items = []
        for seq, data, final in frames:
            if seq is not None:
                check_seq(seq)
            items.append((seq, check_bytes(data, "bytes"), final))
        check_writer(journal, worker_id, fence)
        guard = self._writer_guard(journal, worker_id, fence)

        def work(tx: Transaction) -> tuple[int, bool]:
            if guard is not None:
                self._check_claim(tx, guard)
                if lease is not None:
                    until = self._lease_clock() + lease
                    boot = self._lease_epoch()
                    tx.rows("heartbeat", {**guard, "until": until, "boot": boot, "mark": BATCHED})
            answer = None if once is None else self._stored_response(tx, "frames", journal, once)
            if answer is not None:
                return int(answer), True
            base = 0
            if in_attempt:
                params = {"ns": self._ns, "id": journal, "stem": invocation_of(journal)}
                attempt_seq = tx.rows("journal_state", params)[0].attempt_seq
                base = int(attempt_seq) + 1 if attempt_seq else 0  # after the attempt's BEGIN
            last, is_duplicate = -1, True
            for seq, data, final in items:
                if seq is None:
                    last = self._append(tx, journal, [data], final=final)
                    is_duplicate = False
                    continue
                is_duplicate = is_duplicate and self._has_frame(tx, journal, base + seq)
                last = self._append_at(tx, journal, base + seq, data, final=final)
            if guard is None:
                tx.rows("mark_served_topic", {"ns": self._ns, "id": journal})
            if once is not None:
                self._store_response(tx, "frames", journal, once, last)
            return last - base, is_duplicate

        return self._write(work, durable=False)

    def next_seqs(self, inv_id: str) -> list[int]:
        """Return the next seq of a job's main journal, followed by those of its `SIBLINGS`."""

        def query(tx: Transaction) -> list[int]:
            params = [{"ns": self._ns, "id": inv_id + suffix, "stem": inv_id} for suffix in ("", *SIBLINGS)]
            return [int(tx.rows("journal_state", each)[0].next_seq or 0) for each in params]

        return self._read(query)

    def _has_frame(self, tx: Transaction, journal: str, seq: int) -> bool:
        rows = tx.rows("journal", {"ns": self._ns, "id": journal})
        if not rows:
            return False
        return seq < rows[0].trimmed_to or _frame_at(tx, rows[0].jid, seq) is not None

    def submitting(
        self, queue: str, item: Submission, metadata: Mapping[str, Any] | None
    ) -> Callable[[Transaction], str]:
        """Return a function that enqueues a job in a transaction, along with the client's metadata."""
        check_name(queue, "queue")
        job = check_submission(item)
        data = None if metadata is None else protocol.pack(metadata)

        def work(tx: Transaction) -> str:
            [id] = self._insert_jobs(tx, queue, [job])
            if data is not None and id == job.id:
                row = tx.rows("place", {"ns": self._ns, "id": id})[0].seq
                SystemStore(self._engine)._append_at(tx, note_name("submit", row), 0, data, final=False)
            return id

        return work

    def _repeats_checkpoint(self, tx: Transaction, id: str, frame: bytes, pieces: int) -> bool:
        """Return whether a job already has this checkpoint, and has written nothing since."""
        journal = {"ns": self._ns, "id": id + CHECKPOINT_SUFFIX, "stem": id}
        state = tx.rows("journal_state", journal)[0]
        jid, marker = state.jid, state.closed
        if marker is None or (state.attempt_seq + pieces + 1, marker + 1) != (marker, state.next_seq):
            return False
        wanted = ((marker, journals.checkpoint_mark(tx, self._ns, id)), (marker - 1, frame))
        return all(_frame_at(tx, jid, seq) == body for seq, body in wanted)

    def _start_claim(self, tx: Transaction, row: Row, until: float) -> Claimed:
        if self._member not in (None, row.owned_by):  # the error undoes the claim
            raise DispatchError(f"claim: job {row.id!r} does not belong to {self._member}.")
        if row.fence > 1 and self._presence is not None and not self._presence.resumes:
            journals.drop_checkpoint(tx, self._ns, row.id)
        claimed = super()._start_claim(tx, row, until)
        if self._maker is not None:
            name, seq = note_name("claim", row.seq), 2 * claimed.fence
            SystemStore(self._engine)._append_at(tx, name, seq, self._maker.encode(), final=False)
        return claimed

    # -- calls that may be retried --------------------------------------------------

    def claim_once(self, spec: ClaimSpec, worker_id: str, n: int, once: IdempotencyKey) -> list[Claimed]:
        """Claim as `claim_many` does, without waiting. A retry returns the claims of the first call."""
        check_claim(spec, worker_id, n, 0.0)
        about = f"{worker_id}\0{spec.queue}\0{n}"
        sampled = self._sample(spec)

        def work(tx: Transaction) -> list[Claimed] | None:
            answer = self._stored_response(tx, "claims", about, once)
            if answer is not None:
                claims = [self._claimed(tx, id, worker_id, fence) for id, fence in answer]
                return [claimed for claimed in claims if claimed is not None]
            taken = self._take(tx, spec, worker_id, n, sampled)
            if taken:
                answer = [[claimed.id, claimed.fence] for claimed in taken]
                self._store_response(tx, "claims", about, once, answer)
            return taken

        return self._write_claims(work)

    def _claimed(self, tx: Transaction, id: str, worker_id: str, fence: int) -> Claimed | None:
        """Return an earlier claim, or None if it is not the current claim."""
        params = {"ns": self._ns, "id": id}
        holder = tx.rows("holder", params)
        if not holder or (holder[0].state, holder[0].worker_id, holder[0].fence) != (
            "running",
            worker_id,
            fence,
        ):
            return None
        if self._maker is not None:
            name, seq = note_name("claim", tx.rows("place", params)[0].seq), 2 * fence
            journal = tx.rows("journal", {"ns": RESERVED, "id": name})
            if not journal or _frame_at(tx, journal[0].jid, seq) != self._maker.encode():
                return None  # the id was reused, and another token claimed the new job
        job = tx.rows("find_id", params)[0]
        row = tx.rows("row", params)[0]
        lease = self._now() + row.lease_until - self._lease_clock()
        envelope = bytes(job.envelope or b"")
        return Claimed(id, envelope, row.attempt, job.queue, fence, lease, row.owned_by or None)

    def _store_response(
        self, tx: Transaction, kind: str, about: str, once: IdempotencyKey, answer: Any
    ) -> None:
        """Store the response to a call, in the call's own transaction."""
        journal = _responses_journal(kind, self._ns, about)
        frame = once.nonce + protocol.pack({"answer": answer})
        seq = SystemStore(self._engine)._append(tx, journal, [frame])
        if seq % _REPEATS == 0 and seq:
            jid = tx.rows("journal", {"ns": RESERVED, "id": journal})[0].jid
            tx.rows("trim", {"jid": jid, "seq": seq - _REPEATS})

    def _stored_response(self, tx: Transaction, kind: str, about: str, once: IdempotencyKey) -> Any:
        """Return the response to an earlier try of a call, or None if no try was applied."""
        if not once.again:
            return None
        journal = _responses_journal(kind, self._ns, about)
        state = tx.rows("journal_state", {"ns": RESERVED, "id": journal, "stem": journal})[0]
        if state.jid is None:
            return None
        bounds = {"jid": state.jid, "since": state.next_seq - _REPEATS, "last": state.next_seq - 1}
        for _, data in reversed(tx.frames(bounds, _REPEATS * 1024)[0]):
            if data.startswith(once.nonce):
                return protocol.unpack(data[len(once.nonce) :])["answer"]
        return None


def _frame_at(tx: Transaction, jid: int, seq: int) -> bytes | None:
    frames, _ = tx.frames({"jid": jid, "since": seq - 1, "last": seq}, 1)
    return dict(frames).get(seq)


def _responses_journal(kind: str, ns: str, about: str) -> str:
    return f"{kind}-{hashlib.sha256(f'{ns}{chr(0)}{about}'.encode('utf-8', 'surrogatepass')).hexdigest()}"


def note_name(kind: str, row: int) -> str:
    """Return the name of the journal in `RESERVED` that contains the notes about a row."""
    return f"{kind}-row-{row}"


def stem_of(journal: str) -> str | None:
    """Return the id of the job that a journal may belong to, or None if the name is not a valid id."""
    stem = invocation_of(journal)
    try:
        return check_id(stem)
    except ValueError:
        return None


# Notes about rows: who made a claim, and any metadata from the client that has no column.
#
# Each note is a journal in `RESERVED`. It is named after the row number, because an id may be reused.

_CACHED_MAKERS: Final = 10_000


class RequestMetadata:
    """The notes about the rows of one store."""

    def __init__(self, engine: Store) -> None:
        self._rows = SystemStore(engine)
        self._makers: dict[tuple[int, int], str] = {}

    def submission(self, row: int) -> dict[str, Any] | None:
        """Return the metadata that `submitting` stored for a row, or None if there is none."""
        data = self._at(note_name("submit", row), 0)
        return None if data is None else protocol.unpack(data)

    def claimer(self, row: int, fence: int) -> str | None:
        """Return the digest of the token that made a claim, or `NO_TOKEN`. Return None without a note."""
        known = self._makers.get((row, fence))
        if known is None:
            data = self._at(note_name("claim", row), 2 * fence)
            if data is None:
                return None
            known = remember(self._makers, (row, fence), data.decode(), most=_CACHED_MAKERS)
        return known

    def note_writer(self, row: int, fence: int) -> None:
        """Record that a client writes under a claim that no server made. See `Store.is_own`."""
        if self.claimer(row, fence) is None:
            self._rows.journal_append(note_name("claim", row), 2 * fence, NO_TOKEN.encode())

    def hold(self, row: int, fence: int, frame: bytes) -> None:
        """Store a final ERROR frame until the job's completion shows whether the job is retried."""
        self._rows.journal_append(note_name("claim", row), 2 * fence + 1, frame)

    def held(self, row: int, fence: int) -> bytes | None:
        """Return the frame that `hold` stored for a claim."""
        return self._at(note_name("claim", row), 2 * fence + 1)

    def forget(self, *, older_than: float) -> None:
        """Delete notes and revoked tokens older than `older_than` seconds, except notes of existing rows."""
        self._rows.prune(older_than=older_than)

    def _at(self, journal: str, seq: int) -> bytes | None:
        return dict(self._rows.next_frames(journal, seq - 1)[0]).get(seq)


class PruningStore(NamespaceStore):
    """A namespace that deletes jobs in the way of its engine, and lists them in `deleted`.

    With an `owner`, it prunes only the jobs of that owner, and no topics.
    """

    def __init__(self, engine: Store, ns: str, owner: str | None = None) -> None:
        super().__init__(engine, ns)
        self._pruned_owner = owner
        self._prune_batch = engine._prune_batch
        self.deleted: list[str] = []

    def _prune_rows(self, tx: Transaction, rows: list[Row], cut: float) -> int:
        # PostgreSQL deletes a whole batch with one statement, instead of six for each job.
        return type(self._engine)._prune_rows(self, tx, rows, cut)

    def _prune_rest(self, older_than: float) -> None:
        self._engine._prune_rest(older_than)

    def _after_deleting(self, ids: list[str], *, is_last: bool) -> None:
        self.deleted += ids


class SystemStore(NamespaceStore):
    """`RESERVED`, the namespace of the servers' own data. Pruning keeps the notes of existing rows."""

    def __init__(self, engine: Store) -> None:
        super().__init__(engine, RESERVED)

    def _prune_rest(self, older_than: float) -> None:
        super()._prune_rest(older_than)
        params: dict[str, Any] = {"ns": self._ns, "cut": self._now() - older_than, "after": ""}
        while notes := self._read(lambda tx: tx.rows("silent_notes", params)):
            self._write(lambda tx, notes=notes: _drop(tx, notes, params["cut"]))  # type: ignore[misc]
            params["after"] = notes[-1].id

    def _prune_topics(self, tx: Transaction, cut: float) -> int:
        return 0  # the topics of this namespace are notes


def _drop(tx: Transaction, notes: list[Row], cut: float) -> None:
    for note in notes:
        if tx.update("prune_note", {"jid": note.jid, "cut": cut}):
            tx.rows("prune_topic_frames", {"jid": note.jid})


# Leases that could not be renewed while no server ran are extended, so that running jobs keep their workers.
#
# The extension is a fixed amount of server uptime, however often servers restart. A live worker renews its
# lease within that time, and the job of a dead worker can be claimed afterwards.

_NOTE = "spared"


class LeaseGrace:
    """The extended leases of one store, across all of its namespaces."""

    def __init__(self, engine: Store) -> None:
        self._plane = SystemStore(engine)

    def begin(self, seconds: float) -> None:
        """Ensure that no lease expires within `seconds`. An already extended lease keeps its remainder."""

        def work(tx: Transaction) -> None:
            now, boot = self._plane._lease_clock(), self._plane._lease_epoch()
            leases, stored = [], self._stored(tx)
            for spared_at, rest in stored:
                until = now + rest if rest > 0 else spared_at
                rows = tx.rows("spare_again", {"spared_at": spared_at, "until": until, "boot": boot})
                if rows:
                    leases.append([rows[0].lease_until, rest])
            marks = json.dumps([spared_at for spared_at, _ in leases])
            rows = tx.rows("spare", {"until": now + seconds, "boot": boot, "marks": marks})
            if rows:
                leases.append([rows[0].lease_until, seconds])
            if leases != stored:
                self._store(tx, leases)

        self._plane._write(work, durable=False)

    def served(self, seconds: float) -> bool:
        """Count `seconds` of server uptime. Return False once no extended lease has time remaining."""

        def work(tx: Transaction) -> bool:
            leases = self._stored(tx)
            if not any(rest > 0 for _, rest in leases):
                return False
            self._store(tx, [[spared_at, max(0.0, rest - seconds)] for spared_at, rest in leases])
            return True

        return self._plane._write(work, durable=False)

    def _stored(self, tx: Transaction) -> list[list[float]]:
        """Return the expiry time of each group of extended leases, and its remaining seconds of uptime."""
        state = tx.rows("journal_state", {"ns": RESERVED, "id": _NOTE, "stem": _NOTE})[0]
        if state.jid is None:
            return []
        frame = _frame_at(tx, state.jid, state.next_seq - 1)
        leases: list[list[float]] = [] if frame is None else protocol.unpack(frame)["leases"]
        return leases

    def _store(self, tx: Transaction, leases: list[list[float]]) -> None:
        last = self._plane._append(tx, _NOTE, [protocol.pack({"leases": leases})])
        jid = tx.rows("journal", {"ns": RESERVED, "id": _NOTE})[0].jid
        tx.rows("trim", {"jid": jid, "seq": last})
