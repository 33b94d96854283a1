"""A SQLite connection of a plane: its settings, statements, WAL checkpoints and errors."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import apsw

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError, PlaneUnavailable, store_closed
from lakeshore.planes.blobs import free_bytes
from lakeshore.planes.sqlite.files import make_private
from lakeshore.planes.store.engine import Row, Transaction, row_maker

BUSY_SECONDS = 30.0
PAGE_BYTES = 4096
"""With half this page size, storing 1 MiB takes 50% longer, and storing a small row only 4% less time."""
WAL_LIMIT_BYTES = 64 * 1024 * 1024
CHECKPOINT_PAGES = 1000
"""The WAL length that triggers a checkpoint, about 4 MiB.

A checkpoint syncs twice and copies each page once, so fewer checkpoints would be cheaper. However, a commit
that overwrites the WAL syncs twice as fast as one that extends it, so it pays to reuse the WAL early.
"""
OVERDUE_PAGES = 2000
"""How many more pages the WAL may grow before even a claim, whose caller is waiting, runs a checkpoint."""
_RESTART_PAGES = 12_000
"""The WAL length, about 48 MiB, at which a checkpoint starts waiting for readers.

Otherwise the WAL would grow without bound if there were always an active reader.
"""
_RESTART_SECONDS = 0.2
_SAFE_SQLITE = (3, 51, 3)
_SAFE_BACKPORTS = ((3, 50, 7), (3, 44, 6))
_STREAMED_BYTES = 8 * 1024 * 1024
"""A larger value is written in pieces of this size."""
_row_makers: dict[str, Callable[[Iterable[Any]], Row]] = {}
"""The row factory of each statement that has returned rows, by its SQL text."""
_LEAST_BYTES: Final = 512 * 1024
_MOST_BYTES: Final = 8 * 1024 * 1024
_OPENING_BYTES: Final = 64 * 1024
_FLAGS: Final = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


class Connection(Transaction):
    """A connection with its statements, and the topics to notify after its transaction.

    Parameters
    ----------
    path : Path or None
        An existing file, or None for an in-memory database.
    sql : dict
        The statements, by name.
    synchronous : {"FULL", "NORMAL"}
        Whether a commit survives a power failure, or only a crash of the process.
    """

    def __init__(self, path: Path | None, sql: dict[str, str], synchronous: str = "NORMAL") -> None:
        flags = apsw.SQLITE_OPEN_READWRITE | (apsw.SQLITE_OPEN_CREATE if path is None else 0)
        self.raw = apsw.Connection(":memory:" if path is None else str(path), flags=flags)
        self.busy = _BusyHandler()
        self.raw.set_busy_handler(self.busy)
        self.raw.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
        self.raw.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        # Otherwise SQLite plans a statement again at each run when its parameters may match a partial index.
        self.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        self.raw.pragma("synchronous", synchronous)
        sync_fully(self.raw)
        self.raw.pragma("secure_delete", "on")  # otherwise a deleted job can be read from the free pages
        self.wal = Wal()
        self.raw.set_wal_hook(self.wal)
        self.raw.pragma("journal_size_limit", WAL_LIMIT_BYTES)
        self.execute = self.raw.execute
        self.topics: list[str] = []
        self._sql = sql

    def rows(self, name: str, params: dict[str, Any]) -> list[Row]:
        """Run the statement `name` and return all of its rows."""
        return self.query(self._sql[name], params)

    def query(self, sql: str, params: dict[str, Any]) -> list[Row]:
        """Run a statement that is given as SQL text, and return all of its rows."""
        # The cursor is not kept in a variable: after Ctrl-C, the traceback would keep its statement open.
        rows = self.execute(sql, params).fetchall()
        return [*map(_row_makers.get(sql) or self._row_maker(sql, params), rows)] if rows else rows

    def _row_maker(self, sql: str, params: dict[str, Any]) -> Callable[[Iterable[Any]], Row]:
        """Read and cache the column names of a statement, without running it again."""

        def describe(cursor: apsw.Cursor, *_: object) -> bool:
            _row_makers[sql] = row_maker(tuple(column for column, _ in cursor.get_description()))
            return False

        cursor = self.raw.cursor()
        cursor.exec_trace = describe
        with contextlib.suppress(apsw.ExecTraceAbort):
            cursor.execute(sql, params)
        cursor.close(True)
        return _row_makers[sql]

    def update(self, name: str, params: dict[str, Any]) -> int:
        """Run the statement `name` and return the number of rows that it changed."""
        # RETURNING would use a temporary table, which takes a third of the time of a small write.
        self.execute(self._sql[name], params)
        return self.raw.changes()

    def insert(self, name: str, params: dict[str, Any]) -> int | None:
        """Run the INSERT `name` and return the new row's number, or None if no row was inserted."""
        self.execute(self._sql[name], params)
        return self.raw.last_insert_rowid() if self.raw.changes() else None

    def insert_many(self, name: str, params: Sequence[dict[str, Any]]) -> list[int | None]:
        """Call `insert` for each set of parameters, in order, and return the results."""
        if len(params) == 1:
            return [self.insert(name, params[0])]
        raw = self.raw
        seqs: list[int | None] = []

        def rows() -> Iterator[dict[str, Any]]:
            for row in params:
                yield row  # `executemany` inserts it before it asks for the next one
                seqs.append(raw.last_insert_rowid() if raw.changes() else None)

        raw.executemany(self._sql[name], rows())
        return seqs

    def claim_ready(self, params: dict[str, Any], n: int, *, newest: bool = False) -> list[Row] | None:
        """Claim up to `n` ready rows, oldest first.

        Returns None if `n` is 1, if `newest` is set, or if other rows are due.
        """
        if n == 1 or newest or self.rows("others_due", params)[0].due:
            return None
        rows = self.rows("ready_rows", {**params, "n": n})
        self.update("claim_batch_ready", {**params, "seqs": json.dumps([row.seq for row in rows])})
        return rows

    def claim_in_turn(self, params: dict[str, Any]) -> list[Row]:
        """Claim the next ready row in the fair order, unless other rows are due too."""
        heads = [] if self.rows("others_due", params)[0].due else self.rows("seq_in_turn", params)
        if not heads:
            return []
        params = {**params, "seq": heads[0].seq}
        self.update("claim_ready", params)
        self.update("note_turn", params)
        return self.rows("claimed", params)

    def envelope_end(self, seq: int, most: int) -> bytes:
        """Return the last `most` bytes of a job's envelope. ``substr`` would load all of a large one."""
        place = self.rows("envelope_place", {"seq": seq})[0]
        if place.payload_rowid is None:
            return bytes(place.envelope or b"")[-most:]
        with contextlib.closing(
            self.raw.blob_open("main", "payload", "body", place.payload_rowid, False)
        ) as blob:
            blob.seek(max(0, blob.length() - most))
            return blob.read()

    def run_many(self, name: str, params: Iterable[dict[str, Any]]) -> None:
        """Run the statement `name` once for each set of parameters."""
        self.raw.executemany(self._sql[name], params)

    def put_payloads(self, payloads: list[dict[str, Any]]) -> None:
        """Store large envelopes and results. Very large ones are streamed, as binding copies them twice."""
        for payload in payloads:
            body, size = payload["body"], len(payload["body"])
            if size < _STREAMED_BYTES:
                self.execute(self._sql["put_payload"], payload)
                continue
            self.execute(self._sql["put_payload"], {**payload, "body": apsw.zeroblob(size)})
            row = self.raw.last_insert_rowid()
            with self.raw.blob_open("main", "payload", "body", row, True) as blob:
                for start in range(0, size, _STREAMED_BYTES):
                    blob.write(memoryview(body)[start : start + _STREAMED_BYTES])

    def frames(self, params: dict[str, Any], max_bytes: int) -> tuple[list[tuple[int, bytes]], bool]:
        """Read up to about `max_bytes` of the statement ``frames``. Also return whether that was all."""
        taken: list[tuple[int, bytes]] = []
        cursor = self.execute(self._sql["frames"], params)
        for seq, body in cursor:
            taken.append((seq, body))
            max_bytes -= len(body)
            if max_bytes <= 0:
                cursor.close(True)
                return taken, False
        return taken, True

    def checkpoint(self, *, locked: bool) -> bool:
        """Copy the WAL into the file. Return True if all of it was copied, so that it can be reused.

        Without the write lock, other processes keep writing, so part of the WAL remains. With the lock, only
        pages that a reader needs remain, and a long WAL makes the checkpoint wait briefly for readers.
        """
        pages, copied = self.wal.pages, -1
        restart = locked and pages >= _RESTART_PAGES
        mode = apsw.SQLITE_CHECKPOINT_RESTART if restart else apsw.SQLITE_CHECKPOINT_PASSIVE
        self.busy.seconds = _RESTART_SECONDS
        try:
            pages, copied = self.raw.wal_checkpoint(mode=mode)
        except apsw.Error:
            pass  # nothing is lost, because a later checkpoint or the next open copies the WAL
        finally:
            self.busy.seconds = BUSY_SECONDS
        if copied == pages:
            self.wal.pages, self.wal.checkpoint_at = 0, CHECKPOINT_PAGES
            return True
        self.wal.pages = pages
        self.wal.checkpoint_at = pages + CHECKPOINT_PAGES // 4  # do not retry at every commit
        return False

    @contextlib.contextmanager
    def without_erasing(self) -> Iterator[None]:
        """Do not overwrite the pages that the block frees, which takes as much space in the WAL."""
        self.raw.pragma("secure_delete", "fast")
        try:
            yield
        finally:
            self.raw.pragma("secure_delete", "on")

    @contextlib.contextmanager
    def impatient(self) -> Iterator[None]:
        """Wait only a second for other processes, and ignore errors, in a block of optional work."""
        self.busy.seconds = 1.0
        try:
            with contextlib.suppress(apsw.Error):
                yield
        finally:
            self.busy.seconds = BUSY_SECONDS

    def close(self, *, checkpoint: bool = True) -> None:
        """Close the connection. Without `checkpoint`, even the last connection does not copy the WAL."""
        if not checkpoint:
            self.raw.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.raw.close()


def enable_wal(raw: apsw.Connection, path: Path | None, *, is_new: bool) -> None:
    """Put a file into WAL mode. A new one gets its page size first, which cannot change in that mode."""
    if is_new:
        raw.pragma("page_size", PAGE_BYTES)
    if raw.pragma("journal_mode", "wal") != "wal":
        raise PlaneUnavailable(f"cannot enable SQLite's WAL mode for {str(path)!r}. Use a local directory.")


def sync_fully(raw: apsw.Connection) -> None:
    """Make syncs reach the disk on macOS, where fsync(2) leaves data in the drive's cache.

    https://www.sqlite.org/pragma.html#pragma_fullfsync
    """
    if sys.platform == "darwin":
        raw.pragma("fullfsync", 1)
        raw.pragma("checkpoint_fullfsync", 1)


class Reader:
    """A connection for reading. `lock` must be held while it is used or closed."""

    __slots__ = ("__weakref__", "lock", "tx")

    def __init__(self) -> None:
        self.lock = Lock()
        self.tx: Connection | None = None

    def close(self, *, checkpoint: bool = True) -> None:
        """Close the connection while holding `lock`. The next read opens a new one."""
        tx, self.tx = self.tx, None
        if tx is not None:
            tx.close(checkpoint=checkpoint)


class _BusyHandler:
    """A busy handler that waits for SQLite's lock in Python, so that Ctrl-C can interrupt the wait."""

    def __init__(self) -> None:
        self.seconds = BUSY_SECONDS
        self._end = 0.0

    def __call__(self, tries: int) -> bool:
        now = time.monotonic()
        if tries == 0:
            self._end = now + self.seconds
        if now > self._end:
            return False
        time.sleep(min(0.0002 * 2 ** min(tries, 6), 0.01))
        return True


class Wal:
    """The length of the WAL, which SQLite reports after each commit of a connection.

    Attributes
    ----------
    pages : int
        The length after the last commit.
    checkpoint_at : int
        The length at which the next checkpoint is due.
    """

    __slots__ = ("checkpoint_at", "pages")

    def __init__(self) -> None:
        self.pages, self.checkpoint_at = 0, CHECKPOINT_PAGES

    def __call__(self, raw: apsw.Connection, name: str, pages: int) -> int:
        """Record the length. SQLite calls this during the commit."""
        self.pages = pages
        if pages < CHECKPOINT_PAGES:
            self.checkpoint_at = CHECKPOINT_PAGES
        return apsw.SQLITE_OK


def check_sqlite_version() -> str:
    """Return the version of SQLite.

    Raises
    ------
    PlaneUnavailable
        If this version has the WAL-reset bug.
    """
    text = apsw.sqlite_lib_version()
    version = tuple(int(part) for part in text.split("."))
    if version >= _SAFE_SQLITE or any(version[:2] == v[:2] and version >= v for v in _SAFE_BACKPORTS):
        return text
    raise PlaneUnavailable(
        f"SQLite {text} can lose committed writes when processes share a file. "
        "Upgrade it with: pip install -U apsw"
    )


def unavailable(path: Path | None, error: apsw.Error | UnicodeDecodeError) -> DispatchError:
    """Convert a SQLite error to a lakeshore error that names the file and suggests a fix."""
    message = f"{':memory:' if path is None else str(path)!r}: {error}"
    if isinstance(error, (apsw.BusyError, apsw.LockedError)):
        return PlaneUnavailable(
            f"{message}: another process has held the write lock for {BUSY_SECONDS:g} s. Find that process "
            "(such as a backup, or a database viewer with an open transaction), stop it, and retry."
        )
    if isinstance(error, apsw.NotADBError):
        return PlaneUnavailable(
            f"{message}. The file is not a lakeshore database. Move it elsewhere, or use a different path."
        )
    if isinstance(error, (apsw.CorruptError, UnicodeDecodeError)):
        return PlaneUnavailable(
            f"{message}. The file is damaged. Keep a copy of it, then either move it elsewhere (a new "
            "database will be created) or restore a backup."
        )
    extended = getattr(error, "extendedresult", None)  # not in apsw's stubs
    if extended == apsw.SQLITE_CONSTRAINT_TRIGGER:
        return store_closed(message)  # raised by a trigger in sqlite_transfer.sql
    full = isinstance(error, apsw.FullError)
    unusable = (apsw.IOError, apsw.CantOpenError, apsw.ReadOnlyError, apsw.PermissionsError)
    if full or isinstance(error, unusable):
        return PlaneUnavailable(f"{message}. {advice_for(path, full=full)}")
    return DispatchError(f"{message}. This is a bug in lakeshore; please report it.")


def may_be_full(error: BaseException | None) -> bool:
    """Return whether a SQLite error may mean a full disk. A quota, or a lack of inodes, gives the others."""
    return isinstance(error, (apsw.FullError, apsw.IOError, apsw.CantOpenError))


def advice_for(path: Path | None, *, full: bool) -> str:
    """Return advice for a file that cannot be used."""
    if path is not None and Reserve(path).is_exhausted():  # as in a store from an earlier release
        return (
            "There is no disk space left, and even `lakeshore prune` needs some. Free 1 MB on the disk of "
            f"{str(path.parent)!r}, for example by moving any file of that size to another disk, and then "
            f"prune. Keep {path.name!r} and its '-wal' file where they are. No committed data was lost."
        )
    advice = "Free some disk space and retry" if full else "Check the directory, its permissions and its disk"
    if path is not None and path == settings.read().database:
        advice += ", or set LAKESHORE_HOME to another local directory"
    return f"{advice}. No committed data was lost."


# Disk space that a SQLite plane sets aside, so that jobs can be deleted when the disk is full. Deleting a row
# first needs space in the WAL, and emptying the WAL may first need space in the database file. Even opening
# the database needs space, for its -shm file.


class Reserve:
    """The file ``<database>-reserve``. It holds no data, and its methods ignore all errors."""

    def __init__(self, database: Path) -> None:
        self._database = database.resolve()
        self._path = Path(f"{self._database}-reserve")
        self._unmet_bytes = 0  # the size that the last refill could not reach, or else 0

    def refill(self) -> None:
        """Match the size of the database and its WAL, but take no more than half of the available space."""
        with contextlib.suppress(OSError):
            make_private(self._path)
            present = self._size()
            files = self._database, Path(f"{self._database}-wal")
            wanted = min(_MOST_BYTES, _LEAST_BYTES + sum(file.stat().st_size for file in files))
            half = (present + free_bytes(self._path.parent)) // 2
            self._resize(min(wanted, max(present, half)))
            self._unmet_bytes = wanted if max(present, half) < wanted else 0

    def recover(self) -> None:
        """Complete a refill that lacked space, if there is enough now. The disk may soon be full again."""
        if self._unmet_bytes:
            with contextlib.suppress(OSError):
                if free_bytes(self._path.parent) >= 2 * self._unmet_bytes:
                    self.refill()

    def is_exhausted(self) -> bool:
        """Return whether the reserve and the free space together may be too small for a prune."""
        try:
            return self._size() + free_bytes(self._path.parent) < _LEAST_BYTES
        except OSError:
            return False

    def release(self) -> None:
        """Free all of the space."""
        self._resize(0)

    def release_for_opening(self) -> None:
        """Free enough space to open the database."""
        self._resize(max(0, self._size() - _OPENING_BYTES))

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Free all of the space during the block, and then take back as much of it as possible."""
        before = self._size()
        self.release()
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                self._resize(min(before, free_bytes(self._path.parent)))

    def _size(self) -> int:
        try:
            return self._path.lstat().st_size
        except OSError:
            return 0

    def _resize(self, n_bytes: int) -> None:
        with contextlib.suppress(OSError), self._opened() as descriptor:
            present = os.lseek(descriptor, 0, os.SEEK_END)
            if n_bytes < present:
                os.ftruncate(descriptor, n_bytes)
            elif n_bytes > present and hasattr(os, "posix_fallocate"):
                os.posix_fallocate(descriptor, present, n_bytes - present)
            else:
                os.write(descriptor, bytes(n_bytes - present))

    @contextlib.contextmanager
    def _opened(self) -> Iterator[int]:
        with posix.opened(self._path, _FLAGS) as descriptor:
            found = os.fstat(descriptor)
            # In a shared directory, another user could have linked this name to a file that holds data.
            if not (stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and posix.is_mine(found)):
                raise PermissionError("expected a regular file of this user")
            yield descriptor
