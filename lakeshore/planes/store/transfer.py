"""`lakeshore migrate`: move one store into another, copying each row exactly once even if it is killed.

The source is locked while it is read. Both stores are read in key order: rows that the target already has are
skipped, and rows that differ are replaced, so a second run resumes an interrupted one. The target is closed
to other programs until it has been verified, and the source is closed from then on. A job can therefore
never be claimed from both stores.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

import msgpack

from lakeshore.base.text import plural
from lakeshore.errors import GO_ON_THERE, DispatchError
from lakeshore.planes import protocol
from lakeshore.planes.store import content_health, engine
from lakeshore.planes.store.engine import RESERVED, without_note
from lakeshore.planes.workers import PRESENT_SECONDS
from lakeshore.states import State

Row = tuple[Any, ...]
"""A row's namespace, followed by its columns."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table that is moved.

    Attributes
    ----------
    name : str
        The table's name, which is the same in every engine.
    key : int
        The number of leading columns that form the key.
    columns : tuple of str
        The names of all columns.
    """

    name: str
    key: int
    columns: tuple[str, ...]

    def statement(self, sql: Mapping[str, str], name: str, placeholder: str = "?") -> str:
        """Return this table's own variant of a statement, such as ``rows_frame``, or else the general one."""
        template = sql.get(f"{name}_{self.name}", sql[name])
        return template.rstrip(";").format(
            table=self.name,
            columns=", ".join(self.columns),
            values=", ".join([placeholder] * len(self.columns)),
            key=", ".join(self.columns[: self.key]),
            key_values=", ".join([placeholder] * self.key),
        )


INVOCATION: Final = (
    *("seq", "ns", "id", "queue", "state", "priority", "key", "parent", "attempt", "fence", "losses"),
    *("worker_id", "after", "submitted_at", "not_before", "lease_until", "lease_boot", "started_at"),
    *("finished_at", "error", "traceback", "result", "envelope", "owned_by", "cancelled_by"),
)
"""The columns of a job's row."""
TABLES: Final = (
    Table("invocation", 1, INVOCATION),
    Table("payload", 2, ("seq", "part", "body")),
    Table(
        "journal",
        1,
        ("jid", "ns", "id", "stem", "next_seq", "trimmed_to", "attempt_seq", "closed", "posted_at"),
    ),
    Table("frame", 2, ("jid", "seq", "body")),
    Table("dependency", 3, ("ns", "id", "needs", "any_ending", "delay", "open")),
    Table("queue_limit", 2, ("ns", "queue", "paused", "running", "per_minute", "next_at")),
    Table(
        "schedule",
        2,
        (
            *("ns", "name", "queue", "cron", "tz", "missed", "overlap", "paused", "priority", "next_at"),
            *("last_id", "envelope", "tags", "owned_by"),
        ),
    ),
    Table("tag", 2, ("seq", "name", "ns")),
    Table("name_limit", 3, ("ns", "queue", "name", "running", "per_minute", "next_at")),
    Table("job_name", 1, ("seq", "ns", "queue", "name", "held", "priority")),
    Table("content", 2, ("ns", "name", "size", "received", "stored")),
    Table("content_use", 4, ("ns", "owner", "kind", "name", "held_at")),
    Table("content_piece", 3, ("ns", "name", "start", "body")),
)
"""The tables that are moved. The others describe one store: its workers, turns, schema and counters."""


@dataclass(frozen=True, slots=True)
class ClosedNote:
    """The record that says why a store is closed.

    Attributes
    ----------
    kind : {"from", "to"}
        Whether the store is being filled from `other`, or was moved to `other`.
    other : str
        The address of the other store, without secrets.
    ns : str or None
        The namespace that is moved, or None for all namespaces.
    at : float
        When the store was closed, in Unix seconds.
    """

    kind: Literal["from", "to"]
    other: str
    ns: str | None
    at: float

    def refuse_other(self, found: ClosedNote | None, rows: int, shown: str) -> None:
        """Raise `DispatchError` if the target has since been given a different note, or rows and no note."""
        if self.kind != "from":
            return
        taken = found is not None and (found.other, found.ns) != (self.other, self.ns)
        if taken or (found is None and rows):
            raise DispatchError(
                f"migrate: another program started using the target {shown} while this command was running. "
                "Choose another target."
            )

    @property
    def message(self) -> str:
        """The error message for a program that tries to use the store."""
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.at))
        what = "this store" if self.ns is None else f"namespace {self.ns!r} of this store"
        if self.kind == "to":
            return f"{what} was moved to {self.other} on {when}. {GO_ON_THERE}"
        return (
            f"a migration from {self.other} into this store started on {when} and has not finished. Wait for "
            "`lakeshore migrate` to finish, or run it again if it was interrupted."
        )


@dataclass(frozen=True, slots=True)
class Selection:
    """The rows to move: one namespace with the server's records about it, or everything if `ns` is None."""

    ns: str | None = None
    tokens: tuple[str, ...] = ()


class Counters(NamedTuple):
    """The sequence counters of a store: a job number and a journal number."""

    seq: int
    jid: int


class RunningJob(NamedTuple):
    """A job that is running in the source, and its worker."""

    ns: str
    id: str
    queue: str
    worker: str


@dataclass(frozen=True, slots=True)
class EndpointBusy:
    """The running jobs and active workers of a store."""

    running: Sequence[RunningJob] = ()
    workers: Sequence[dict[str, Any]] = ()

    def __bool__(self) -> bool:
        return bool(self.running or self.workers)


class Endpoint(ABC):
    """The source or target store of a transfer.

    The statements are in ``sql/sqlite_transfer.sql`` and ``sql/postgres_transfer.sql``.
    """

    shown: str
    """The store's address, without secrets."""
    _locked = False
    """Whether a `locked` block is active."""

    @abstractmethod
    def open(self) -> ClosedNote | None:
        """Check that the store has the newest schema, and return its note if it is closed.

        Raises
        ------
        PlaneUnavailable
            If it is not a lakeshore store, has another schema version, or cannot be reached.
        """

    @abstractmethod
    def is_same(self, other: Endpoint) -> bool:
        """Return whether both endpoints refer to the same store."""

    @abstractmethod
    def locked(self) -> AbstractContextManager[None]:
        """Block all other writers for the duration of the block, and read from one snapshot."""

    @abstractmethod
    def rows(self, table: Table, which: Selection) -> Iterator[Row]:
        """Yield a table's rows in key order, holding only a few in memory at a time."""

    @abstractmethod
    def put(self, table: Table, deleted: list[Row], added: list[Row]) -> None:
        """Delete rows by their keys and add others, in one transaction."""

    def settle(self) -> None:  # noqa: B027 - optional
        """Prepare a filled target for use before it is opened. This may take a long time."""

    @abstractmethod
    def finish(self, high: Counters) -> None:
        """Set the sequence counters and open the store to other programs, in one durable transaction."""

    @abstractmethod
    def close(self) -> None:
        """Close the connections."""

    @abstractmethod
    def _query(self, name: str, /, **params: Any) -> list[Row]:
        """Run the statement `name` and return its rows."""

    @abstractmethod
    def _transaction(self) -> AbstractContextManager[object]:
        """Commit durably at the end of the block, or roll back."""

    def _prepare(self, found: ClosedNote | None) -> None:  # noqa: B027 - as `settle`
        """Prepare the tables to be filled. This runs inside the transaction of `close_for`."""

    @abstractmethod
    def _is_sound(self, ns: str, name: str) -> bool:
        """Read a content, and return whether its bytes match its name."""

    @abstractmethod
    def _query_content(self, name: str, params: dict[str, Any]) -> list[engine.Row]:
        """Run a statement of ``sql/content_health.sql``."""

    def check_content(self, ns: str | None, show: Show, *, allow_missing: bool) -> list[str]:
        """Read the content that jobs and schedules need, and describe what is missing or damaged.

        Raises
        ------
        ContentError
            If there is such content, unless `allow_missing` is true.
        """
        query = self._query_content
        entries = [entry for entry in query("contents", {}) if entry.is_used and ns in (None, entry.ns)]
        lost = []
        for done, entry in enumerate(entries):
            show("checking large data", done, len(entries))
            place = entry.ns, entry.name
            if not self._is_sound(*place) and content_health.is_needed(query, *place):
                lost.append(content_health.describe(query, *place))
        if lost and not allow_missing:
            raise content_health.incomplete_copy("migrate", lost, "Nothing was moved.")
        return lost

    def busy(self, ns: str | None) -> EndpointBusy:
        """Return the store's running jobs and active workers."""
        names = ("ns", "worker_id", "queue", "host", "pid", "seen_at")
        present = self._query("present", ns=ns, seconds=PRESENT_SECONDS)
        workers = [{**dict(zip(names, row, strict=True)), "running": 0} for row in present]
        return EndpointBusy([RunningJob(*row) for row in self._query("running", ns=ns)], workers)

    def tokens(self) -> list[tuple[str, bytes]]:
        """Return the id and the record of each token."""
        return [(id, bytes(record)) for id, record in self._query("tokens", reserved=RESERVED)]

    def counts(self, ns: str | None) -> dict[str, int]:
        """Return each table's row count for one namespace or for all. Frames are always counted for all."""
        [row] = self._query("counts") if ns is None else self._query("counts_of", ns=ns)
        return dict(zip((table.name for table in TABLES), row, strict=True))

    def high(self) -> Counters:
        """Return the highest job number and journal number that were ever assigned, or 0 if none was."""
        [(seq, jid)] = self._query("high")
        return Counters(seq, jid)

    def last(self) -> Counters:
        """Return the highest job number and journal number that currently exist."""
        [(seq, jid)] = self._query("last")
        return Counters(seq, jid)

    def note(self) -> ClosedNote | None:
        """Return the note if the store is closed, and None if it is open."""
        if not self._query("has_note"):
            return None
        rows = self._query("read_note")
        if not rows:
            raise without_note(self.shown)
        return ClosedNote(*rows[0])

    def close_for(self, note: ClosedNote) -> None:
        """Durably close the store to other programs. Inside `locked`, this commits its transaction.

        Raises
        ------
        DispatchError
            If another program has written to the target since `open`.
        """
        if self._locked:
            self._write_note(note)
            self._query("commit")
            return
        with self._transaction():
            found = self.note()
            self._prepare(found)
            [counts] = self._query("counts")
            note.refuse_other(found, sum(counts), self.shown)
            self._write_note(note)

    def _write_note(self, note: ClosedNote) -> None:
        self._query("delete_note" if self._query("has_note") else "close")
        self._query("write_note", kind=note.kind, other=note.other, ns=note.ns, at=note.at, said=note.message)


Show = Callable[[str, int, int | None], object]
"""Called with the current step, the number of rows done, and the total number of rows (None if unknown)."""
_BATCH_ROWS: Final = 5_000
_BATCH_BYTES: Final = 8_000_000
_SHOWN_EVERY: Final = 1_000
_STATE, _TEXTS = INVOCATION.index("state") + 1, ("error", "traceback")
_FLOATS: Final = tuple(
    INVOCATION.index(name) + 1
    for name in ("priority", "submitted_at", "not_before", "started_at", "finished_at")
)
_TEXT_AT: Final = tuple(INVOCATION.index(name) + 1 for name in _TEXTS)
_LEASE: Final = slice(INVOCATION.index("lease_until") + 1, INVOCATION.index("lease_boot") + 2)


class Checksums:
    """Row counts and digests for the source or the target, by namespace and table."""

    def __init__(self) -> None:
        self._digests: dict[tuple[str, str], hashlib.blake2b] = {}
        self.counts: Counter[tuple[str, str]] = Counter()
        self.rows = 0

    def add(self, table: Table, row: Row) -> None:
        """Add a row to the digest, using a lossless encoding that is the same for every engine."""
        ns, *columns = row
        place = ns or "", table.name
        if place not in self._digests:
            self._digests[place] = hashlib.blake2b(digest_size=16)
        packed: bytes = msgpack.packb(columns)
        self._digests[place].update(packed)
        self.counts[place] += 1
        self.rows += 1

    def result(self) -> dict[tuple[str, str], tuple[int, str]]:
        """Return ``{(namespace, table): (rows, digest)}``."""
        return {
            place: (rows, self._digests[place].hexdigest()) for place, rows in sorted(self.counts.items())
        }


@dataclass(slots=True)
class Transferred:
    """The result of a move.

    Attributes
    ----------
    rows : dict
        ``{(namespace, table): (rows, digest)}``, which is the same for the source and the target.
    copied, removed : int
        The numbers of rows that were written to the target and deleted from it.
    seconds : float
        The duration of the move.
    closed : bool
        Whether the source is closed.
    keeps_files : bool
        Whether a server keeps files next to the store.
    already : bool
        Whether the store had already been moved, so that nothing was done.
    lost : list of str
        Descriptions of the content that was missing or damaged in the source.
    """

    rows: dict[tuple[str, str], tuple[int, str]] = field(default_factory=dict)
    copied: int = 0
    removed: int = 0
    seconds: float = 0.0
    closed: bool = False
    keeps_files: bool = False
    already: bool = False
    lost: list[str] = field(default_factory=list)


def plain(table: Table, rows: Iterable[Row]) -> Iterator[Row]:
    """Yield rows in a normalized form that is the same for all engines.

    Leases are marked as expired, because the other store has a different clock. -0.0 becomes 0.0, because
    SQLite does not distinguish them. A NUL in an error message is escaped, as PostgreSQL cannot store it.
    """
    if table.name != "invocation":
        yield from rows
        return
    for row in rows:
        new = list(row)
        new[_LEASE] = (0.0, "") if row[_STATE] == State.RUNNING else (None, None)
        for at in _FLOATS:
            if new[at] is not None:
                new[at] += 0.0
        for at in _TEXT_AT:
            if new[at] is not None and "\0" in new[at]:
                new[at] = new[at].replace("\0", "\\x00")
        yield tuple(new)


def transfer(
    source: Endpoint,
    target: Endpoint,
    *,
    ns: str | None = None,
    keep: bool = False,
    lapse: bool = False,
    wait: float = 0.0,
    again: bool = False,
    allow_missing: bool = False,
    is_gone: Callable[[dict[str, Any]], bool] = lambda worker: False,
    show: Show = lambda what, done, total: None,
    switching: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
) -> Transferred:
    """Move `source` into `target`, or resume an interrupted move.

    Parameters
    ----------
    ns : str, optional
        Move only this namespace, together with its tokens and the server's records about its jobs.
    keep : bool
        Leave the source open. Its jobs can then be claimed from both stores.
    lapse : bool
        Move running jobs as if their workers had just died, and ignore active workers.
    wait : float
        The seconds to wait for running jobs to finish and for workers to stop.
    again : bool
        Fill a target that has lost its rows or was replaced since the source was moved to it. Jobs that had
        finished in the target run again.
    allow_missing : bool
        Move the rest if content is missing or damaged in the source.
    is_gone : callable
        Returns whether a worker's process has exited.
    show : callable
        Reports progress.
    switching : callable
        Returns a context manager that surrounds closing the source and opening the target. Between these two
        steps, both stores are closed.

    Raises
    ------
    DispatchError
        If the source is in use or lacks content, the target has other rows, or the copy differs from the
        source.
    PlaneUnavailable
        If a store is unavailable or full. Repeat the call to resume the move.
    """
    began = time.monotonic()
    source_note, target_note = _refuse(source, target, ns)
    if _was_moved(source, target, source_note, target_note, again=again):
        return Transferred(closed=True, already=True)
    while True:
        busy = source.busy(ns)
        busy = EndpointBusy(busy.running, [worker for worker in busy.workers if not is_gone(worker)])
        if busy and not lapse and source_note is None:
            if time.monotonic() >= began + wait:
                raise DispatchError(
                    f"migrate: {source.shown} is in use ({told(busy)}), so nothing was moved. Stop the "
                    "workers (lakeshore worker stop), or pass --wait SECONDS to wait until the store is "
                    f"idle. A worker on another machine still counts as active for {PRESENT_SECONDS:g} s "
                    "after it last asked for a job. To migrate without waiting, pass `--running lapse`; the "
                    "jobs that are running now will run again after the migration."
                )
            show(f"waiting for {told(busy)}", 0, None)
            time.sleep(0.2)
            continue
        with source.locked():
            if source_note is None and not lapse and source.busy(ns).running:
                continue  # a job was claimed before the lock
            lost = source.check_content(ns, show, allow_missing=allow_missing)
            notes = (source_note, target_note)
            moved = _move(source, target, ns, keep=keep, notes=notes, show=show, switching=switching)
        moved.lost = lost
        moved.seconds = time.monotonic() - began
        return moved


def survey(
    source: Endpoint, target: Endpoint, *, ns: str | None = None, again: bool = False
) -> tuple[EndpointBusy, dict[str, int], bool]:
    """Check whether `source` can be moved into `target`.

    Returns
    -------
    tuple
        The source's running jobs and workers, its row counts by table, and whether it was already moved.
    """
    already = _was_moved(source, target, *_refuse(source, target, ns), again=again)
    return source.busy(ns), source.counts(ns), already


def _refuse(
    source: Endpoint, target: Endpoint, ns: str | None
) -> tuple[ClosedNote | None, ClosedNote | None]:
    if source.is_same(target):
        raise DispatchError(
            f"migrate: the target {target.shown} is either the same store as the source {source.shown}, or "
            "in use by another `lakeshore migrate` command. Choose another target."
        )
    source_note, target_note = source.open(), target.open()
    if source_note is not None:
        if source_note.kind == "from":
            raise DispatchError(
                f"migrate: the source {source.shown} is an unfinished copy of {source_note.other}, left by "
                "an earlier migration. Finish the earlier migration first, by running its command again."
            )
        if (source_note.other, source_note.ns) != (target.shown, ns):
            raise DispatchError(f"migrate: {source.shown}: {source_note.message}")
    if target_note is not None and (target_note.other, target_note.ns) != (source.shown, ns):
        raise DispatchError(
            f"migrate: another migration already involves the target {target.shown}. Choose another target. "
            f"Details: {target_note.message}"
        )
    if target_note is None and source_note is None:
        rows, wanted = target.counts(None), source.counts(None)
        may_be_copy = ns is not None or all(rows[name] == wanted[name] for name in ("invocation", "journal"))
        if any(rows.values()) and not may_be_copy:
            numbers = ", ".join(f"{n:,} {name}" for name, n in rows.items() if n)
            raise DispatchError(
                f"migrate: the target {target.shown} is not empty (rows: {numbers}) and is not a copy of "
                f"{source.shown}. Nothing was changed. Choose a new file or an empty database."
            )
    return source_note, target_note


def _was_moved(
    source: Endpoint,
    target: Endpoint,
    source_note: ClosedNote | None,
    target_note: ClosedNote | None,
    *,
    again: bool,
) -> bool:
    """Return whether the source was already moved to the target, even if its rows were pruned there since.

    A store keeps its sequence counters when rows are deleted, and a move sets them. The counters therefore
    distinguish a new target from one whose jobs finished and were pruned, which a second copy would rerun.

    Raises
    ------
    DispatchError
        If the target was replaced or has lost its rows since the move.
    """
    if target_note is not None and target_note.kind == "from":
        return False  # the move was interrupted, so no job has run in the target
    numbered = target.high()
    if source_note is None:
        if target_note is None and any(numbered) and not again and not any(target.counts(None).values()):
            raise DispatchError(
                f"migrate: the target {target.shown} is empty now, but it once contained jobs (its job "
                f"counter has reached {numbered.seq:,}). They may have come from an earlier migration of "
                f"{source.shown}. If so, migrating again would rerun the jobs that finished after that "
                "migration. Choose a new file or a database that has never contained jobs. To migrate "
                "anyway, pass --again."
            )
        return False
    if target_note is None and all(n >= last for n, last in zip(numbered, source.last(), strict=True)):
        return True
    if again:
        return False
    raise DispatchError(
        f"migrate: {source.shown} was already moved to {target.shown}, but the target has since been "
        "replaced or restored from a backup. Migrating again would rerun any jobs that finished after the "
        "first migration, because the source still lists them as unfinished. To migrate anyway, pass "
        "--again."
    )


def told(busy: EndpointBusy) -> str:
    """Describe the running jobs and active workers of a store."""
    parts = []
    if busy.running:
        running = sorted(busy.running, key=lambda job: (job.ns, job.id))
        some = ", ".join(f"{job.id} (queue {job.queue!r}, worker {job.worker!r})" for job in running[:5])
        parts.append(f"{len(busy.running)} running: {some}{', …' if len(busy.running) > 5 else ''}")
    if busy.workers:
        workers = sorted(busy.workers, key=lambda each: (str(each["worker_id"]), str(each["queue"])))
        some = ", ".join(f"{each['worker_id']!r} on {each['queue']!r}" for each in workers[:5])
        noun = plural(len(workers), "worker")
        parts.append(f"{len(workers)} active {noun}: {some}{', …' if len(workers) > 5 else ''}")
    return "; ".join(parts)


def _move(
    source: Endpoint,
    target: Endpoint,
    ns: str | None,
    *,
    keep: bool,
    notes: tuple[ClosedNote | None, ClosedNote | None],
    show: Show,
    switching: Callable[[], contextlib.AbstractContextManager[None]],
) -> Transferred:
    """Copy, verify, close the source and open the target, in this order, while the source is locked."""
    source_note, target_note = notes
    which = Selection()
    if ns is not None:
        tokens = [id for id, record in source.tokens() if protocol.unpack(record).get("ns") == ns]
        which = Selection(ns, tuple(tokens))
    counts, high = source.counts(ns), source.high()
    moved = Transferred()
    now = time.time()
    ours, theirs = Checksums(), Checksums()
    total = sum(counts.values()) or 1
    is_copy = target_note is None and any(target.counts(None).values())
    if not is_copy:
        target.close_for(ClosedNote("from", source.shown, ns, now))
        for table in TABLES:
            _copy(source, target, table, which, ours, moved, total, show)
    else:  # an open target that has rows may already be a complete copy
        for table in TABLES:
            for row in plain(table, source.rows(table, which)):
                ours.add(table, row)
    for table in TABLES:
        for row in plain(table, target.rows(table, Selection())):
            theirs.add(table, row)
            if theirs.rows % _SHOWN_EVERY == 0 or table.name == "content_piece":
                show("verifying", theirs.rows, ours.rows)
    _same(source, target, ours, theirs, is_copy=is_copy)
    if not is_copy:
        target.settle()
    with switching():
        if source_note is None and not keep:
            source.close_for(ClosedNote("to", target.shown, ns, now))
        if not is_copy:
            target.finish(high)
    moved.rows = ours.result()
    moved.closed = source_note is not None or not keep
    moved.keeps_files = (RESERVED, "invocation") in moved.rows
    return moved


def _copy(
    source: Endpoint,
    target: Endpoint,
    table: Table,
    which: Selection,
    ours: Checksums,
    moved: Transferred,
    total: int,
    show: Show,
) -> None:
    """Make a table in the target equal to the source's, with one transaction per batch."""
    deleted: list[Row] = []
    added: list[Row] = []
    size = 0

    def counted() -> Iterator[Row]:
        for row in plain(table, source.rows(table, which)):
            ours.add(table, row)
            if ours.rows % _SHOWN_EVERY == 0 or table.name == "content_piece":
                show("copying", ours.rows, total)
            yield row

    def write() -> None:
        target.put(table, deleted, added)
        moved.copied += len(added)
        moved.removed += len(deleted)
        deleted.clear()
        added.clear()

    for key, row in differences(counted(), plain(table, target.rows(table, Selection())), table.key):
        if key is not None:
            deleted.append(key)
        if row is not None:
            added.append(row)
            size += sum(len(value) for value in row if isinstance(value, (bytes, str)))
        if len(added) + len(deleted) >= _BATCH_ROWS or size >= _BATCH_BYTES:
            write()
            size = 0
    if added or deleted:
        write()


def differences(
    source: Iterable[Row], target: Iterator[Row], key: int
) -> Iterator[tuple[Row | None, Row | None]]:
    """Compare two tables in key order, and yield ``(key to delete, row to add)``. Either may be None."""
    there = next(target, None)
    for row in source:
        at = row[1 : key + 1]
        while there is not None and there[1 : key + 1] < at:
            yield there[1 : key + 1], None
            there = next(target, None)
        if there is not None and there[1 : key + 1] == at:
            if there[1:] != row[1:]:
                yield at, row
            there = next(target, None)
        else:
            yield None, row
    while there is not None:
        yield there[1 : key + 1], None
        there = next(target, None)


def _same(source: Endpoint, target: Endpoint, ours: Checksums, theirs: Checksums, *, is_copy: bool) -> None:
    if ours.result() == theirs.result():
        return
    wanted, found = ours.result(), theirs.result()
    places = [place for place in sorted({*wanted, *found}) if wanted.get(place) != found.get(place)]
    some = "; ".join(
        f"{table} rows of namespace {ns!r}: {ours.counts[ns, table]:,} in the source, "
        f"{theirs.counts[ns, table]:,} in the target"
        for ns, table in places[:5]
    )
    if is_copy:
        raise DispatchError(
            f"migrate: the target {target.shown} is already in use: it contains data that differs from the "
            f"source {source.shown} ({some}). Nothing was changed. Choose a new file or an empty database."
        )
    raise DispatchError(
        f"migrate: the copy in {target.shown} differs from the source {source.shown} ({some}). The source "
        "is still the active store. Run the command again to replace the rows that differ."
    )
