"""`Dispatch`: the plane in a SQLite file or in memory. Only this package imports apsw.

Rules for the file:

- Never open it with two SQLite libraries in one process.
- Never `open()` it, its -wal or its -shm while a plane is open, because closing it would drop SQLite's locks.
- Write only inside `BEGIN IMMEDIATE`, while holding the write lock.

Job rows survive a power failure (`synchronous=FULL`). Frames and other derived data survive a crash of the
process (`NORMAL`). Both use the same WAL, so a durable commit also saves all earlier frames.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import apsw

from lakeshore import settings
from lakeshore.base.file_systems import file_system, is_network
from lakeshore.base.processes.identity import boot_id
from lakeshore.base.retry import Backoff, retry
from lakeshore.errors import CaptureError, DispatchError, PlaneUnavailable
from lakeshore.planes import notifier
from lakeshore.planes.blobs import free_bytes
from lakeshore.planes.contract import check_name
from lakeshore.planes.hosted import HostedPlane
from lakeshore.planes.sqlite import locking, one_machine, schema
from lakeshore.planes.sqlite.connection import (
    BUSY_SECONDS,
    OVERDUE_PAGES,
    Connection,
    Reader,
    Reserve,
    advice_for,
    check_sqlite_version,
    enable_wal,
    may_be_full,
    unavailable,
)
from lakeshore.planes.sqlite.files import (
    FileIdentity,
    TemporaryFolder,
    content_folder,
    is_own,
    make_private,
    pipes_folder,
    refuse_foreign,
    refuse_network,
)
from lakeshore.planes.sqlite.one_machine import record_machines
from lakeshore.planes.sqlite.selection import Selector
from lakeshore.planes.store.engine import Transaction
from lakeshore.planes.store.jobs import Store
from lakeshore.planes.workers import share_of

if TYPE_CHECKING:
    from lakeshore.planes.health import Finding, Measure

COMPACT_BYTES = 1024 * 1024
"""`compact` does not rewrite a file that has less free space than this."""
MOST_COMPACTED = 256 * 1024 * 1024
_READERS_KEPT = 8
_RESERVE_PAGES = 64
"""The reserve is refilled each time the WAL has grown by this many pages."""

T = TypeVar("T")


class Dispatch(Store, HostedPlane):
    """A plane in a SQLite file, which all processes on this machine can share.

    Parameters
    ----------
    path : str or path
        The database file, which is created with mode 0600 if it is missing. ``":memory:"`` (default) is a
        private database that threads can share, and that is discarded by `close`.
    ns : str
        The namespace, default ``"default"``.
    durable : bool
        If True (default), acknowledged changes to jobs survive a power failure. If False, they survive only
        a crash of the process, and writes are about ten times faster.

    Raises
    ------
    PlaneUnavailable
        If the file cannot be opened, is not a lakeshore database, is corrupt, has a newer schema, or is on a
        network file system. The message suggests a fix.
    ValueError
        If `path` or `ns` is invalid.

    Examples
    --------
    >>> from lakeshore import Dispatch
    >>> dp = Dispatch(":memory:")
    >>> dp.submit("gpu", b"payload", id="job-1")
    'job-1'
    >>> dp.claim("gpu", "worker-1").attempt
    1
    """

    def __init__(
        self, path: str | os.PathLike[str] = ":memory:", *, ns: str = "default", durable: bool = True
    ) -> None:
        check_sqlite_version()
        text = os.fspath(path)
        if not isinstance(text, str) or not text or "\0" in text:
            raise ValueError(f"path: expected a file path or ':memory:', got {path!r}.")
        self._ns = check_name(ns, "ns")
        self._path = None if text == ":memory:" else Path(text).expanduser().absolute()
        self._durable = durable
        self._sql = schema.statements()
        self._seen: dict[tuple[str, str], float] = {}
        self._closed: str | None = None
        self._rows: Connection | None = None
        self._frames: Connection | None = None
        self._readers: weakref.WeakSet[Reader] = weakref.WeakSet()
        self._idle: list[Reader] = []
        self._held: list[Reader] = []
        self._forking = False
        self._boot = boot_id()
        self._identity: FileIdentity | None = None
        self._selector = Selector()
        self._temporary = TemporaryFolder()
        self._reserve = None if self._path is None else Reserve(self._path)
        self._refill_at = _RESERVE_PAGES
        self._freeing: set[int] = set()  # the threads that may use the reserve
        if self._path is None:
            self._write_lock = locking.write_lock_for(None)
            self._notifier = notifier.MemoryNotifier()
            with self._write_lock.mutex:
                locking.register(self)
                self._rows = self._frames = Connection(None, self._sql)
                schema.make(self._rows.raw, None)
        else:
            self._open_file(self._path)
            if self._path == settings.read().database:
                record_machines(self._read)

    def __repr__(self) -> str:
        where = ":memory:" if self._path is None else str(self._path)
        return f"Dispatch({where!r}, ns={self._ns!r})"

    def __reduce__(self) -> NoReturn:
        raise CaptureError(
            f"{self!r} cannot be pickled or copied, because it belongs to the process that created it. To "
            "use the store in another process, call Dispatch(path) in that process."
        )

    @property
    def in_memory(self) -> bool:
        """Whether only this process can use the plane."""
        return self._path is None

    @property
    def path(self) -> Path | None:
        """The file, or None for ``":memory:"``."""
        return self._path

    @property
    def trusted(self) -> bool:
        """True for `:memory:`, and for a file that only this user may write to."""
        return self._path is None or is_own(self._path)

    @property
    def is_gone(self) -> bool:
        """Whether the file was deleted, moved or replaced since it was opened."""
        try:
            if self._identity is not None:
                self._identity.check()
        except PlaneUnavailable:
            return True
        return False

    def variables(self) -> dict[str, str]:
        """Return environment variables for the namespace and, with the default file name, the directory."""
        if self._path is None:
            return {}
        default = settings.read().database.name
        home = {"LAKESHORE_HOME": str(self._path.parent)} if self._path.name == default else {}
        return {"LAKESHORE_NAMESPACE": self._ns, **home}

    def checks(self) -> Iterator[Finding]:
        """Check the file, its disk and its rows."""
        from lakeshore.planes.sqlite import admin  # imported lazily, because it takes 10 ms

        return admin.checks(self)

    def measures(self) -> Iterator[Measure]:
        """Return measurements of the file and its disk."""
        from lakeshore.planes.sqlite import admin

        return admin.measures(self)

    def compact(self) -> None:
        """Empty the WAL, and rewrite the file if a quarter of it, and at least 1 MiB, is free space.

        The rewrite blocks all other writers. A file with more than 256 MiB of data is therefore left as it
        is, because the leases of running jobs would expire. The file is also left as it is if another process
        is using it, or if the disk has no room for a copy of its data.
        """
        if self._path is None or self._reserve is None:
            return
        with self._write_lock.mutex:
            try:
                self._write_lock.acquire()
                tx = self._open_writer(True)
                page_bytes = tx.raw.pragma("page_size")
                unused = tx.raw.pragma("freelist_count") * page_bytes
                used = tx.raw.pragma("page_count") * page_bytes - unused
                self._empty_wal(tx)
                if unused >= max(COMPACT_BYTES, used / 3) and used <= MOST_COMPACTED:
                    self._reserve.release()
                    if used < free_bytes(self._path.parent):
                        # Another program's index may need a collation or function that only it has.
                        with tx.impatient(), contextlib.suppress(apsw.SQLError):
                            tx.execute("VACUUM")
                        # The file shrinks here, or at the next call if a reader still needs the old pages.
                        self._empty_wal(tx)
            finally:
                self._write_lock.release()
                self._reserve.refill()

    def _empty_wal(self, tx: Connection) -> None:
        """Copy the WAL into the file and truncate it. Requires the write lock."""
        assert self._path is not None
        with tx.impatient(), contextlib.suppress(OSError):
            growth = tx.raw.pragma("page_count") * tx.raw.pragma("page_size") - self._path.stat().st_size
            if growth <= free_bytes(self._path.parent):  # a failure would use up the last free space
                tx.raw.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
                self._refill_at = _RESERVE_PAGES

    @contextlib.contextmanager
    def _freeing_space(self) -> Iterator[None]:
        thread = threading.get_ident()
        try:
            self._freeing.add(thread)
            yield
        finally:
            self._freeing.discard(thread)
            if self._reserve is not None:
                self._reserve.refill()

    def close(self) -> None:
        """Close all connections. Later calls raise `DispatchError`, but closing again does nothing."""
        if self._reserve is not None and not self._closed:
            self._reserve.recover()
        try:
            with self._write_lock.mutex:
                self._closed = self._closed or "it was closed"
                self._close_writers()
            for reader in list(self._readers):
                with reader.lock:
                    reader.close()
        except apsw.Error as error:  # the final checkpoint failed, so the next open will copy the WAL
            raise unavailable(self._path, error) from error
        self._notifier.close()
        self._temporary.remove()
        self._write_lock = locking.write_lock_for(None)  # the lock file closes with the last plane

    # -- workers that accept only a share of their queue ----------------------

    def would_take(self, worker_id: str, inv_id: str) -> bool:
        """Return whether a worker accepts a job in its queue."""
        share, params = share_of(worker_id), {"ns": self._ns, "id": inv_id}
        return share is None or self._read(
            lambda tx: all(self._selector.takes(tx, share, row.seq) for row in tx.rows("place", params))
        )

    def has_jobs_for(self, worker_id: str, queue: str) -> bool:
        """Return whether the queue contains a job that this worker accepts, even if it is not due yet."""
        share, params = share_of(worker_id), {"ns": self._ns, "queue": queue}
        if share is None:
            return super().has_jobs_for(worker_id, queue)
        offered = ("offered_later", "offered_oldest")  # rows move from delayed to ready
        return self._read(lambda tx: self._selector.first(tx, share, offered, params)) is not None

    def route_environments(self, share_of: Callable[[str], str | None]) -> None:
        """Give the jobs from each environment to the workers whose share `share_of` returns for it."""
        self._selector.share_of = share_of

    def active_queues(self) -> list[tuple[str, str]]:
        """Return the namespace and the name of each queue that has a queued or running job."""
        return [(row.ns, row.queue) for row in self._read(lambda tx: tx.rows("active_queues", {}))]

    def ready_environments(self, ns: str, queue: str) -> list[str]:
        """Return the environment of each job near the head of a queue that a worker could claim now."""
        params = {"ns": ns, "queue": queue, "now": self._now(), "mono": self._lease_clock()}
        return self._read(lambda tx: self._selector.ready_environments(tx, params))

    def _is_in_share(self, tx: Transaction, worker_id: str, seq: int) -> bool:
        share = share_of(worker_id)
        return share is None or self._selector.takes(tx, share, seq)

    def _chosen(
        self, tx: Transaction, params: dict[str, Any], seq: int | None, *, lapsed: bool = False
    ) -> int | None:
        share = share_of(params["worker"])
        if share is not None and seq is not None and not self._selector.takes(tx, share, seq):
            ready = () if lapsed else ("offered_oldest",)
            seq = self._selector.first(tx, share, ("offered_lapsed", *ready), params)
        return super()._chosen(tx, params, seq, lapsed=lapsed)

    def _takes_first(self, tx: Transaction, params: dict[str, Any], n: int) -> bool:
        share = share_of(params["worker"])
        is_in_share = share is None or n == 1 or self._selector.takes_first(tx, share, params, n)
        return is_in_share and super()._takes_first(tx, params, n)

    # -- transactions ---------------------------------------------------------

    def _write(self, work: Callable[[Transaction], T], *, durable: bool = True) -> T:
        lock, thread = self._write_lock, threading.get_ident()
        lock.waiting[thread] = None
        try:
            with lock.mutex:
                try:
                    lock.acquire()
                    tx = self._rows if durable and self._durable else self._frames
                    if tx is None or self._closed:
                        tx = self._open_writer(durable)
                    try:
                        result = self._transact(tx, work)
                    except PlaneUnavailable as error:
                        if not self._make_room(tx, error):
                            raise
                        with tx.without_erasing():  # a full disk must not keep jobs from being deleted
                            result = self._transact(tx, work)
                    topics = tx.topics
                    lock.released_at = time.monotonic()
                finally:
                    lock.release()
        finally:
            lock.waiting.pop(thread, None)
        if lock.waiting:
            time.sleep(locking.YIELD_SECONDS)
        if topics:
            self._notifier.notify(list(dict.fromkeys(topics)))
        # A claim notifies nobody and its caller is waiting, so it leaves the checkpoint to the next writer
        # unless it is overdue.
        if tx.wal.pages >= tx.wal.checkpoint_at + (0 if topics else OVERDUE_PAGES):
            self._checkpoint(tx)
        if self._reserve is not None and not self._freeing:
            self._reserve.recover()
            if tx.wal.pages > self._refill_at:
                self._refill_at = tx.wal.pages + _RESERVE_PAGES
                self._reserve.refill()
        return result

    def _make_room(self, tx: Connection, error: PlaneUnavailable) -> bool:
        """Free what can be freed after a write has failed. Return whether the write should be repeated."""
        if self._reserve is None or not may_be_full(error.__cause__):
            return False
        if threading.get_ident() in self._freeing:
            self._reserve.release()
            self._empty_wal(tx)
            return True
        if not isinstance(error.__cause__, apsw.FullError):
            return False
        # After a checkpoint, the WAL's space is enough for small writes, such as heartbeats.
        if not tx.checkpoint(locked=True):
            with self._reserve.lent():  # the file grows by less than the WAL then shrinks
                self._empty_wal(tx)
        return True

    def _checkpoint(self, tx: Connection) -> None:
        """Copy the WAL into the file. This runs after the notifications, so that it does not delay them."""
        lock = self._write_lock
        with lock.mutex:
            if tx not in (self._rows, self._frames):  # closed meanwhile
                return
            if tx.checkpoint(locked=False):
                return
            try:
                lock.acquire()
                tx.checkpoint(locked=True)
            finally:
                lock.release()

    def _transact(self, tx: Connection, work: Callable[[Transaction], T]) -> T:
        """Run one transaction. It is ended by SQL statements, since Ctrl-C can interrupt Python code."""
        raw, tx.topics = tx.raw, []
        try:
            if raw.in_transaction:  # a second Ctrl-C interrupted the ROLLBACK below
                tx.execute("ROLLBACK")
            if self._identity is not None:
                self._identity.check()
            tx.execute("BEGIN IMMEDIATE")
            result = work(tx)
            tx.execute("COMMIT")
        except BaseException as error:
            try:
                if raw.in_transaction:
                    tx.execute("ROLLBACK")
            except apsw.Error:
                pass  # a failed commit has rolled back by itself
            if isinstance(error, (apsw.Error, UnicodeDecodeError)):
                raise unavailable(self._path, error) from error
            raise
        return result

    def _open_writer(self, durable: bool) -> Connection:
        """Return the connection for rows or for frames, opening it if needed. Requires the write lock."""
        self._check_usable()
        try:
            if durable and self._durable:
                self._rows = self._rows or self._connect("FULL")
                return self._rows
            self._frames = self._frames or self._connect("NORMAL")
            return self._frames
        except apsw.Error as error:
            raise unavailable(self._path, error) from error

    def _read(self, work: Callable[[Transaction], T]) -> T:
        if self._path is None:
            with self._write_lock.mutex:
                return work(self._open_writer(True))
        while True:
            try:
                reader = self._idle.pop()
            except IndexError:
                reader = Reader()
                self._readers.add(reader)
            with reader.lock:
                if not self._forking:
                    self._check_usable()
                    try:
                        if reader.tx is None:
                            reader.tx = self._connect("NORMAL")
                        if self._identity is not None:
                            self._identity.check()
                        result = work(reader.tx)
                    except (apsw.Error, UnicodeDecodeError) as error:
                        raise unavailable(self._path, error) from error
                    if len(self._idle) < _READERS_KEPT:
                        self._idle.append(reader)
                    return result
            with self._write_lock.mutex:
                pass  # wait for the end of the fork, which holds every write lock

    def _connect(self, synchronous: str) -> Connection:
        """Open a connection, checking before and after that the auxiliary files belong to this user."""
        assert self._path is not None
        if self._identity is not None:
            self._identity.check()
        refuse_foreign(self._path)
        tx = Connection(self._path, self._sql, synchronous)
        try:
            if isinstance(self._identity, one_machine.ClaimedIdentity):
                # A connection may be closed after its machine's turn, and must not write then.
                tx.raw.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            tx.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()  # this opens -wal and -shm
            refuse_foreign(self._path)
            if self._identity is not None:
                self._identity.opened()
        except BaseException:
            tx.close(checkpoint=False)
            raise
        return tx

    def _check_usable(self) -> None:
        if self._closed:
            raise DispatchError(
                f"{self!r} cannot be used: {self._closed}. Open the store again by creating a new Dispatch "
                "object."
            )

    def _lease_epoch(self) -> str:
        return self._boot

    def _content_root(self) -> Path:
        return self._temporary.path() if self._path is None else content_folder(self._path)

    # -- opening --------------------------------------------------------------

    def _open_file(self, path: Path) -> None:
        try:
            if not path.parent.is_dir():
                raise PlaneUnavailable(
                    f"cannot open the database, because the directory {str(path.parent)!r} does not exist. "
                    "Create it, or use a different path."
                )
            if (path.exists() or path.is_symlink()) and not path.is_file():
                raise PlaneUnavailable(f"{str(path)!r} is not a file. Use the path of a database file.")
            is_owned = path in one_machine.owned
            if not (is_owned or settings.read().allow_network_fs):
                refuse_network(path.parent)
            needs_claim = not is_owned and is_network(file_system(path.parent))
            make_private(path)
            # This may wait, so it must not hold the lock, which a fork needs.
            self._identity = one_machine.ClaimedIdentity(path) if needs_claim else FileIdentity(path)
            self._write_lock = locking.write_lock_for(path)
            with self._write_lock.mutex:
                locking.register(self)
                self._notifier = notifier.notifier_for(pipes_folder(path))
                try:
                    self._write_lock.acquire()
                    self._set_up_with_reserve()
                except BaseException:
                    self._close_writers()
                    raise
                finally:
                    self._write_lock.release()
        except apsw.Error as error:
            raise unavailable(path, error) from error
        except OSError as error:
            raise PlaneUnavailable(
                f"cannot open {str(path)!r}: {error.strerror or error}. "
                f"{advice_for(path, full=error.errno == 28)}"
            ) from error

    def _set_up_with_reserve(self) -> None:
        assert self._reserve is not None
        try:
            self._retry(self._set_up)
        except apsw.Error as error:
            if not may_be_full(error):
                raise
            self._close_writers(checkpoint=False)
            self._reserve.release_for_opening()
            self._retry(self._set_up)
        self._reserve.refill()

    def _set_up(self) -> None:
        """Migrate an existing plane or initialize an empty file. Reject any other file without writing."""
        if self._frames is None:
            self._frames = self._connect("NORMAL")
        raw = self._frames.raw
        enable_wal(raw, self._path, is_new=not schema.is_plane(raw, self._path))
        raw.execute("BEGIN IMMEDIATE")
        try:
            assert self._path is not None
            refuse_foreign(self._path)  # a file that had no WAL has just got its -wal and -shm
            schema.make(raw, self._path)
            raw.execute(self._sql["claim_other_boots"], {"boot": self._boot})
            if self._identity is not None:
                self._identity.opened()
            raw.execute("COMMIT")
        except BaseException:
            if raw.in_transaction:
                raw.execute("ROLLBACK")
            raise

    def _retry(self, step: Callable[[], None]) -> None:
        """Run `step`, retrying while another process is setting up the same file."""
        retry(
            step,
            errors=(apsw.BusyError, apsw.LockedError),
            backoff=Backoff(0.005, 0.005, seconds=BUSY_SECONDS),
        )

    def _close_writers(self, *, checkpoint: bool = True) -> None:
        """Close the writing connections. Requires the write lock."""
        rows, self._rows = self._rows, None
        frames, self._frames = self._frames, None
        for tx in {rows, frames} - {None}:
            assert tx is not None
            tx.close(checkpoint=checkpoint)

    # -- fork -----------------------------------------------------------------

    def _before_fork(self) -> None:
        """Close all connections. Reads wait for `_after_fork`, and writes wait for the held write lock."""
        if self._path is None:
            return
        self._forking = True
        for reader in list(self._readers):
            reader.lock.acquire()
            self._held.append(reader)
            reader.close(checkpoint=False)
        self._close_writers(checkpoint=False)
        if self._identity is not None:
            self._identity.closed()

    def _after_fork(self, *, child: bool) -> None:
        if self._path is None:
            if child:
                self._closed = "a :memory: store does not exist in a forked child process"
                self._notifier.renew()
            return
        if child:
            self._readers, self._idle = weakref.WeakSet(), []
            self._seen = {}
            self._notifier.renew()
        else:
            for reader in self._held:
                reader.lock.release()
        self._held = []
        self._forking = False
