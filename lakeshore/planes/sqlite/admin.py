"""Administration of a SQLite plane: backups, checks for `lakeshore doctor`, and measures for /metrics.

A backup is a consistent snapshot that is taken while other processes keep writing. It is written under a
temporary name next to the target, and renamed once it has been verified.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, Protocol, TypeVar, cast

import apsw

from lakeshore.base.file_systems import file_system, is_network
from lakeshore.base.hub import hub_path
from lakeshore.errors import LakeshoreError, PlaneUnavailable
from lakeshore.planes.blobs import file_bytes, sync, try_lock
from lakeshore.planes.health import Finding, Measure
from lakeshore.planes.notifier import is_own_folder, open_subscription
from lakeshore.planes.sqlite import schema
from lakeshore.planes.sqlite.connection import WAL_LIMIT_BYTES, Connection, sync_fully
from lakeshore.planes.sqlite.content_rows import Piece, are_sound, has_sound_file, open_file, pieces_of
from lakeshore.planes.sqlite.files import make_private, pipes_folder, refuse_network
from lakeshore.planes.store import content_health, engine
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Transaction
from lakeshore.wire.content import size_of

_STEP_PAGES: Final = 500
_VM_STEPS: Final = 100_000
"""The number of SQLite instructions between two checks for Ctrl-C."""
_SNAPSHOTS: Final = 10
Progress = Callable[[int, int], object]
_DRAFT: Final = re.compile(r"\..+\.[0-9a-f]{8}\.part")
_LOCK: Final = "-lock"
T = TypeVar("T")
_MOST_OPEN: Final = 4096


class Backup(NamedTuple):
    """The size of a backup, and descriptions of the content that it lacks because the plane has lost it."""

    size_bytes: int
    lost: list[str]


def back_up(
    plane: SqliteStore,
    target: Path,
    *,
    allow_missing: bool = False,
    progress: Progress | None = None,
    complete: Callable[[Path], object] | None = None,
) -> Backup:
    """Copy `plane` and its content to the file `target`, without blocking writers.

    Parameters
    ----------
    plane : Dispatch
        The plane to back up. All namespaces in its file are copied.
    target : Path
        The file to create. It must not exist, and gets mode 0600 regardless of the umask.
    allow_missing : bool
        Make the backup even if content is missing or damaged in the plane.
    progress : callable, optional
        Called with ``(bytes copied, total bytes)``.
    complete : callable, optional
        Called with the path of the copy before that is verified, to add the files of a server.

    Raises
    ------
    ValueError
        If `target` exists or its directory does not. Nothing is written.
    ContentError
        If content is missing or damaged. No file is left behind.
    PlaneUnavailable
        If the disk is full, the copy is damaged, or content keeps being pruned during the copy. No file is
        left behind.
    """
    target = target.expanduser().absolute()
    refuse_target(target)
    try:
        with draft_of(target) as part:
            lost = _copy_with_content(plane, part, progress or (lambda done, total: None))
            if lost and not allow_missing:
                raise content_health.incomplete_copy("backup", lost, "No backup was written.")
            if complete is not None:
                complete(part)
            _verify(part)
            size = part.stat().st_size
            _name(part, target)
    except apsw.Error as error:
        raise PlaneUnavailable(
            f"backup: cannot copy {plane!r} to {str(target)!r}: {error}. No backup was written. Free up "
            "space, or choose a file on another disk."
        ) from error
    except OSError as error:
        if isinstance(error, FileExistsError):
            refuse_target(target)
        if error.filename and not _is_near(Path(error.filename), target):
            raise PlaneUnavailable(
                f"backup: cannot read {error.filename!r}: {error.strerror}. No backup was written. Check the "
                "file's permissions and its disk."
            ) from error
        raise PlaneUnavailable(
            f"backup: cannot write {str(target)!r} ({error.strerror or error}). "
            "Choose a file on a writable disk."
        ) from error
    return Backup(size, lost)


def _is_near(path: Path, target: Path) -> bool:
    """Return whether a path is the directory of a backup, or a file in it, and so not one that is copied."""
    return target.parent in (path, path.parent)


def refuse_target(target: Path) -> None:
    """Raise `ValueError` if the file exists or its directory does not."""
    if target.is_symlink() or target.exists():
        raise ValueError(
            f"backup: {str(target)!r} exists and will not be overwritten. Choose another file name."
        )
    if not target.parent.is_dir():
        raise ValueError(
            f"backup: the directory {str(target.parent)!r} does not exist. Create it, or choose another path."
        )


def _copy_with_content(plane: SqliteStore, part: Path, progress: Progress) -> list[str]:
    """Copy a snapshot and its content to `part`, and describe the content that the plane has lost."""

    def attempt(content: BackupContent) -> list[str]:
        part.unlink(missing_ok=True)
        make_private(part)
        failed = plane._read(lambda tx: _copy(tx, part, content, progress))
        if failed is not None:
            raise failed
        first = part.stat().st_size
        total = first + content.size
        return content.add_to(part, lambda done: progress(first + done, total))

    for _ in range(_SNAPSHOTS):
        with contextlib.closing(BackupContent(plane)) as content, contextlib.suppress(Outdated):
            return attempt(content)
    raise PlaneUnavailable(
        f"backup: all {_SNAPSHOTS} attempts failed, because data stored in {plane!r} was deleted while it "
        "was being copied. No backup was written. Try again when `lakeshore prune` is not running."
    )


def _copy(
    source: Transaction, part: Path, content: BackupContent, progress: Progress
) -> apsw.Error | OSError | None:
    """Copy the database to `part`. Return errors, because `_read` would blame raised ones on the plane."""
    assert isinstance(source, Connection)
    try:
        with contextlib.closing(apsw.Connection(str(part), flags=apsw.SQLITE_OPEN_READWRITE)) as made:
            sync_fully(made)
            # All steps share one read transaction. Otherwise every write by another process would restart
            # the copy, and the backup of a busy plane would never finish.
            source.execute("BEGIN")
            try:
                content.open(source)
                page, more = source.raw.pragma("page_size"), content.size
                with made.backup("main", source.raw, "main") as copying:
                    while not copying.done:
                        copying.step(_STEP_PAGES)
                        pages = copying.page_count
                        progress((pages - copying.remaining) * page, pages * page + more)
            finally:
                source.execute("ROLLBACK")
            made.pragma("journal_mode", "delete")  # a single file; a plane turns WAL on again
    except (apsw.Error, OSError) as error:
        return error
    return None


def _verify(part: Path) -> None:
    with contextlib.closing(apsw.Connection(str(part), flags=apsw.SQLITE_OPEN_READONLY)) as made:
        made.set_progress_handler(lambda: False, _VM_STEPS)
        try:
            found = _problems(made, "3")
        except apsw.SQLError:  # another program's index needs a collation or function that only it has
            expected = schema.tables_of_schema()
            tables = ["sqlite_schema", *sorted(name for kind, name, _ in expected if kind == "table")]
            found = [problem for table in tables for problem in _problems(made, table)][:3]
    if found:
        raise PlaneUnavailable(
            f"backup: the new backup is damaged ({'; '.join(found)}), so it was deleted. Either the "
            "original database file or the disk is damaged. Keep the original file for recovery, and "
            "restore an older backup."
        )


def _problems(raw: apsw.Connection, scope: str) -> list[str]:
    """Check the integrity of the table `scope`, or of the file until that number of problems is found."""
    return [str(problem) for (problem,) in raw.execute(f"PRAGMA integrity_check({scope})") if problem != "ok"]


def _name(part: Path, target: Path) -> None:
    """Give the copy its final name, without overwriting a file that was created in the meantime."""
    try:
        target.hardlink_to(part)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOSYS):
            raise
        target.touch(0o600, exist_ok=False)  # a disk without hard links
        part.replace(target)
    sync(target.parent)


# The checks never open the file, its -wal or its -shm directly. They use `stat` or the plane's connection.

LARGE_BYTES: Final = 1024**3
FREE_BYTES: Final = 256 * 1024**2
_MIB: Final = 1024**2
_PIPES: Final = "wake-up pipes"
_ROWS: Final = {"invocation": "jobs", "journal": "journals", "frame": "frames", "payload": "payloads"}
"""The plural noun that is displayed for the rows of each table."""


def checks(plane: SqliteStore) -> Iterator[Finding]:
    """Check the file of a plane, its directory, its disk, its rows and its content."""
    path = plane.path
    if path is None:
        return
    if not path.exists():
        fix = "stop every process that uses the file, then restore a backup or start again with a new file"
        yield Finding("file", "fault", f"{path} was removed while it was in use", fix)
        return
    yield _file_system(path)
    yield _disk(path)
    yield _permissions(path)
    yield _size(path)
    yield _wal(path)
    yield _notifier(pipes_folder(path))
    yield _rows(plane)
    yield from _content(plane)


def _content(plane: SqliteStore) -> Iterator[Finding]:
    assert isinstance(plane, StoreBase)
    sql = engine.load("content_health.sql")

    def query(name: str, params: dict[str, Any]) -> list[engine.Row]:
        return plane._read(lambda tx: cast(Connection, tx).query(sql[name], params))

    try:
        yield from content_health.checks(plane, query)
    except (LakeshoreError, OSError) as error:
        yield Finding(
            "content", "fault", str(error), f"check the owner and permissions of {plane.path}-content"
        )


def _rows(plane: SqliteStore) -> Finding:
    statistics = _read_statistics(plane)
    size, reusable, oldest = statistics.size_bytes, statistics.reusable_bytes, statistics.oldest_finished_at
    counts = [f"{n:,} {_ROWS[table]}" for table, n in statistics.rows.items() if n]
    found = f"about {', '.join(counts)}" if counts else "none"
    if reusable:
        found += f"; {reusable / _MIB:,.1f} of {size / _MIB:,.1f} MiB are free for new rows"
    if oldest is not None:
        found += f"; the oldest finished job completed {max(time.time() - oldest, 0.0) / 86400:,.1f} days ago"
    return Finding("rows", "ok", found)


def measures(plane: SqliteStore) -> Iterator[Measure]:
    """Yield the measures of a plane's file and its disk."""
    statistics, path = _read_statistics(plane), plane.path
    if path is None:
        yield Measure("bytes", statistics.size_bytes, ("file",))
    else:
        yield Measure("bytes", file_bytes(path), ("file",))
        yield Measure("bytes", file_bytes(path.with_name(f"{path.name}-wal")), ("wal",))
        yield Measure("free_bytes", shutil.disk_usage(path.parent).free)
    yield Measure("reusable_bytes", statistics.reusable_bytes)
    for table, rows in statistics.rows.items():
        yield Measure("rows", rows, (table,))
    if statistics.oldest_finished_at is not None:
        yield Measure("oldest_finished_timestamp_seconds", statistics.oldest_finished_at)
    yield Measure("schema_version", statistics.schema_version)


class _Statistics(NamedTuple):
    """The results of ``sql/sqlite_health.sql``. `rows` holds the estimated row count of each table."""

    size_bytes: int
    reusable_bytes: int
    rows: dict[str, int]
    oldest_finished_at: float | None
    schema_version: int


def _read_statistics(plane: SqliteStore) -> _Statistics:
    sql = engine.load("sqlite_health.sql")

    def work(tx: Transaction) -> _Statistics:
        assert isinstance(tx, Connection)
        [(size_bytes, reusable_bytes)] = tx.execute(sql["pages"])
        [(oldest_finished_at,)] = tx.execute(sql["oldest_finished"])
        [(schema_version,)] = tx.execute(sql["version"])
        rows: dict[str, int] = dict(tx.query(sql["estimates"], {}))
        return _Statistics(size_bytes, reusable_bytes, rows, oldest_finished_at, schema_version)

    return plane._read(work)


def _file_system(path: Path) -> Finding:
    kind = file_system(path.parent) or "unknown"
    try:
        refuse_network(path.parent)
    except PlaneUnavailable:
        if is_network(kind) and hub_path():
            return Finding("file system", "ok", f"{kind}, for one machine at a time")
        found = f"{kind} is not a local file system (allowed by LAKESHORE_ALLOW_NETWORK_FS=1)"
        fix = (
            "unreliable file locks can corrupt the database: set LAKESHORE_HOME to a local directory, or use "
            "a control plane"
        )
        return Finding("file system", "fault", found, fix)
    return Finding("file system", "ok", kind)


def _disk(path: Path) -> Finding:
    free = shutil.disk_usage(path.parent).free
    found = f"{free / _MIB:,.0f} MiB free"
    if free < FREE_BYTES:
        fix = (
            f"free up space on the disk that holds {path.parent}; lakeshore prune --older-than 30d deletes "
            "old jobs so that their space can be reused"
        )
        return Finding("disk", "fault", found, fix)
    return Finding("disk", "ok", found)


def _permissions(path: Path) -> Finding:
    """Check that other users cannot read jobs, or write jobs and thereby run code as this user."""
    if not hasattr(os, "geteuid"):
        fix = "keep the file in your own user profile"
        return Finding("permissions", "note", "not checked on Windows", fix)
    file, folder = path.stat(), path.resolve().parent.stat()
    others_write = stat.S_IWGRP | stat.S_IWOTH
    problems = []
    if file.st_uid != os.geteuid():
        problems.append("the file belongs to another user")
    if file.st_mode & 0o077:
        verb = "write to" if file.st_mode & others_write else "read"
        problems.append(f"other users can {verb} the file (mode {stat.S_IMODE(file.st_mode):04o})")
    if folder.st_mode & others_write and not folder.st_mode & stat.S_ISVTX:
        problems.append(f"other users can write to its directory (mode {stat.S_IMODE(folder.st_mode):04o})")
    if problems:
        fix = f"chmod 600 {path}; chmod go-w {path.parent}"
        return Finding("permissions", "fault", "; ".join(problems), fix)
    return Finding("permissions", "ok", f"only you have access (mode {stat.S_IMODE(file.st_mode):04o})")


def _size(path: Path) -> Finding:
    size = path.stat().st_size
    found = f"{size / _MIB:,.1f} MiB in {path}"
    if size > LARGE_BYTES:
        fix = (
            "run lakeshore prune --older-than 30d, which also shrinks the file, and set LAKESHORE_KEEP=30d "
            "so that idle workers prune old jobs"
        )
        return Finding("file size", "fault", found, fix)
    return Finding("file size", "ok", found)


def _wal(path: Path) -> Finding:
    size = file_bytes(path.with_name(f"{path.name}-wal"))
    found = f"{size / _MIB:,.1f} MiB"
    if size > WAL_LIMIT_BYTES:
        fix = (
            "the write-ahead log cannot shrink while another process is reading the database: end any "
            "backup, database viewer or suspended process that has the file open"
        )
        return Finding("wal", "fault", found, fix)
    return Finding("wal", "ok", found)


def _notifier(folder: Path) -> Finding:
    """Check for pipes left by killed processes, which every writer wastes time trying to open."""
    stale = total = 0
    try:
        if not is_own_folder(folder):
            found = (
                f"{folder} is not a private directory of yours, so waiting processes poll instead of being "
                "notified"
            )
            return Finding(_PIPES, "fault", found, f"remove it: rm -r {folder}")
        pipes = list(folder.iterdir())
    except FileNotFoundError:
        pipes = []
    except OSError as error:
        found = (
            f"{folder} cannot be read ({error.strerror}), so waiting processes poll instead of being notified"
        )
        return Finding(_PIPES, "fault", found, f"make yourself its owner, or remove it: rm -r {folder}")
    for pipe in pipes:
        try:
            if not stat.S_ISFIFO(pipe.lstat().st_mode):
                continue
            total += 1
            os.close(open_subscription(pipe))
        except OSError as error:
            stale += error.errno == errno.ENXIO  # ENXIO: no reader. Other errors: the pipe was just removed
    if stale:
        found = f"{stale} of {total} pipes were left behind by killed processes"
        fix = "no action needed: the next process that waits for a job or result removes them"
        return Finding(_PIPES, "note", found, fix)
    return Finding(_PIPES, "ok", f"{total} in use; none left behind by killed processes")


# The hidden file to which a backup is written until it is complete. A running backup locks a second file, so
# that a later backup can recognize the draft of one that was killed. The draft itself cannot be used for
# that, because on macOS and NFS the lock would conflict with SQLite's.


@contextlib.contextmanager
def draft_of(target: Path) -> Iterator[Path]:
    """Remove the abandoned drafts next to `target`, and yield the path of a new one until the block ends."""
    for other in target.parent.glob(".*.part"):
        if _DRAFT.fullmatch(other.name):
            # An error means that the file is not a draft, or belongs to another user.
            with contextlib.suppress(OSError), Path(f"{other}{_LOCK}").open("r+b") as file:
                if try_lock(file.fileno(), if_unsupported=False):
                    _remove(other)
    draft = target.with_name(f".{target.name[:100]}.{secrets.token_hex(4)}.part")
    descriptor = os.open(f"{draft}{_LOCK}", os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
    try:
        try_lock(descriptor, if_unsupported=False)
        yield draft
    finally:
        os.close(descriptor)
        _remove(draft)


def _remove(draft: Path) -> None:
    for suffix in "-journal", "-wal", "-shm", "", _LOCK:
        Path(f"{draft}{suffix}").unlink(missing_ok=True)


# Store the content of a SQLite plane as rows in its backup, so that the backup is a single file. A prune or a
# newer checkpoint may delete a file that the snapshot needs. The files are therefore opened right after the
# snapshot is taken, which keeps them readable. If a file is missing anyway, the backup starts over.


class SqliteStore(Protocol):
    """The parts of `Dispatch` that backups and health checks use."""

    @property
    def path(self) -> Path | None:
        """The database file, or None for an in-memory plane."""

    def _read(self, work: Callable[[engine.Transaction], T]) -> T:
        """Run `work` on a connection for reading."""

    def _content_root(self) -> Path:
        """Return the directory of the content files."""


class Outdated(Exception):
    """Content that the snapshot needs was deleted after the snapshot was taken."""


class BackupContent:
    """The content that one snapshot of a plane needs."""

    def __init__(self, plane: SqliteStore) -> None:
        self._plane = plane
        self._sql = engine.load("content.sql", "content_health.sql", "sqlite_backup.sql")
        self._needed: list[tuple[str, str]] = []
        self._unconfirmed: set[tuple[str, str]] = set()
        self._opened: dict[tuple[str, str], BinaryIO | None] = {}

    @property
    def size(self) -> int:
        """The total size of the content in bytes."""
        return sum(size_of(name) for _, name in self._needed)

    def open(self, snapshot: Connection) -> None:
        """List the content that a snapshot needs, and open the files that are likely to be deleted first."""
        rows = snapshot.query(self._sql["needed"], {})
        self._needed = [(row.ns, row.name) for row in rows]
        self._unconfirmed = {(row.ns, row.name) for row in rows if not row.stored}
        descriptors = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else 512
        for ns, name in self._needed[: min(_MOST_OPEN, descriptors // 4)]:
            self._opened[ns, name] = open_file(self._plane._content_root(), ns, name)

    def close(self) -> None:
        """Close the files."""
        for file in self._opened.values():
            if file is not None:
                file.close()

    def add_to(self, part: Path, advance: Callable[[int], object]) -> list[str]:
        """Add the content to the copy, and describe the content that is missing or damaged in the plane.

        `advance` is called with the number of bytes copied so far.

        Raises
        ------
        Outdated
            If the snapshot must be taken again.
        """
        copy = Connection(part, self._sql, "FULL")
        with contextlib.closing(copy.raw):
            copy.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
            copy.execute("BEGIN")
            copy.rows("forget_unused", {})
            lost = []
            done = 0
            for ns, name in self._needed:
                is_added = self._add(copy, ns, name, lambda at, done=done: advance(done + at))  # type: ignore[misc]
                if is_added:
                    copy.rows("mark_received", {"ns": ns, "name": name})
                elif content_health.is_needed(copy.rows, ns, name):
                    lost.append((ns, name))
                done += size_of(name)
                advance(done)
            copy.execute("COMMIT")
            return [content_health.describe(copy.rows, ns, name) for ns, name in lost]

    def _add(self, copy: Connection, ns: str, name: str, advance: Callable[[int], object]) -> bool:
        """Store one content as rows in the copy. If it is missing or damaged, store none and return False."""
        params = {"ns": ns, "name": name}
        if are_sound(name, copy.execute(self._sql["pieces"], params)):  # the plane is itself a backup
            return True
        copy.rows("drop_pieces", params)

        def written(file: BinaryIO) -> Iterator[Piece]:
            for start, body in pieces_of(file):
                copy.rows("put_piece", {**params, "start": start, "body": body})
                advance(start)
                yield start, body

        file = self._opened.pop((ns, name), None) or self._open_now(ns, name)
        if file is None:
            return False
        with file:
            if are_sound(name, written(file)):
                return True
        copy.rows("drop_pieces", params)
        has_sound_file(self._plane._content_root(), ns, name)  # this records the damage
        return False

    def _open_now(self, ns: str, name: str) -> BinaryIO | None:
        """Open a content file. Return None if the plane itself has lost it."""
        root = self._plane._content_root()
        if file := open_file(root, ns, name):
            return file
        if (ns, name) in self._unconfirmed:  # its upload had not finished when the snapshot was taken
            return None

        def is_kept(tx: engine.Transaction) -> bool:
            assert isinstance(tx, Connection)
            return bool(tx.execute(self._sql["is_kept"], {"ns": ns, "name": name}).fetchall())

        if not self._plane._read(is_kept):
            raise Outdated
        return open_file(root, ns, name)  # it may have been deleted and stored again
