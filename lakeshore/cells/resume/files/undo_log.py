"""`UndoLog`: record how to undo each change to a file, before the change happens."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import os
import shutil
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from lakeshore.base import posix
from lakeshore.cells.resume.files.paths import is_folder, size_of, version_of
from lakeshore.job_files.patches import will_replace

MOST_FILES: Final = 500
"""The number of files that are recorded after one snapshot. Each record costs a commit."""
COPIED_BYTES: Final = 256 * 1024 * 1024
"""The total size of the copies that are made after one snapshot."""
_SMALL_BYTES: Final = 4 * 1024 * 1024
"""A file up to this size is copied, even if a hard link could keep it."""

ANY_SIZE: Final = -1
"""The limit of a file that the job writes in a way that cannot be counted."""
SHARED: Final = -2
"""The limit of a file to which another process has written."""
STAMPS: Final = "stamps"
"""The name of the table that has each `LoggedFile.stamp`."""
WRITING: Final = -1
"""The stamp of a file that the job has written, and not closed since."""
_NUMBER_BYTES: Final = 8
_NUMBER: Final[Any] = ctypes.c_int64.__ctype_be__

Kind = Literal["created", "extended", "replaced", "removed folder", "exposed", "overflow"]
"""``exposed`` is a file that was given to a program or a database. ``overflow`` ends a log that is full."""
Way = Literal["unlink", "truncate", "modify"]
"""How a file loses its content."""


class Change(NamedTuple):
    """The record of one change.

    Attributes
    ----------
    size_bytes, modified_ns : int
        The version of the file before the change.
    folder : str
        The directory with the file's backup and its limit.
    number : int
        The name of the backup, and the index of the limit.
    """

    kind: Kind
    path: str
    size_bytes: int
    modified_ns: int
    folder: str
    number: int

    @property
    def backup(self) -> Path:
        """The copy of a file that was replaced. It does not exist if the file was too large."""
        return Path(self.folder, str(self.number))


def lift_limit(change: Change) -> None:
    """Attribute any size of a changed file to the job."""
    with contextlib.suppress(OSError), Path(change.folder, "limits").open("r+b") as table:
        table.seek(change.number * _NUMBER_BYTES)
        table.write(_NUMBER(ANY_SIZE))


def read_limit(change: Change) -> int | None:
    """Return the limit of a changed file, or None if this machine does not have it."""
    return read_number(Path(change.folder, "limits"), change.number)


def is_as_left(changes: list[Change]) -> bool:
    """Return whether the records of a file prove that no other process has written to it since the first."""
    first = changes[0]
    limit = read_limit(first)
    if limit is None or limit == SHARED:
        return False
    now = version_of(first.path)
    if now is None or is_folder(first.path):
        return True
    stamp = read_number(Path(first.folder, STAMPS), first.number)
    if stamp == now.modified_ns:
        return limit == ANY_SIZE or now.size_bytes <= limit
    # The file was open, so only its size can tell. Another job's new version may have the same size.
    return stamp == WRITING and now.size_bytes == limit and all(each.kind != "replaced" for each in changes)


def is_half_replaced(changes: list[Change]) -> bool:
    """Return whether the job itself may have been rewriting a file when it was lost."""
    stamp = read_number(Path(changes[0].folder, STAMPS), changes[0].number)
    return stamp == WRITING and any(each.kind == "replaced" for each in changes)


def _new_table(path: Path) -> mmap.mmap | bytearray:
    """Map a file with a number for each changed file, so that a write needs no further system call.

    If the machine crashes, or if the file cannot be created, the limits are too low, and nothing is undone.
    """
    zeros = bytearray(MOST_FILES * _NUMBER_BYTES)
    with contextlib.suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with path.open("w+b") as file:
            file.write(zeros)  # a sparse file could fail later, on a full disk
            file.flush()
            return mmap.mmap(file.fileno(), 0)
    return zeros


def read_number(table: Path, index: int) -> int | None:
    """Return an entry of a table, or None if the table is missing."""
    numbers = posix.read_file(table)
    if numbers is None:
        return None
    start = index * _NUMBER_BYTES
    return int.from_bytes(numbers[start : start + _NUMBER_BYTES], signed=True)


@dataclass(slots=True)
class LoggedFile:
    """What the log knows about one file.

    Attributes
    ----------
    limit, stamp : ctypes integer
        Its entries in the tables: the largest size that it can have if only the job has written to it, and
        its modification time when the job last closed it.
    kept_bytes : int
        The length of the beginning that has to stay as it is, unless the file has a backup.
    """

    number: int
    limit: Any
    stamp: Any
    recorded: set[Kind] = field(default_factory=set)
    kept_bytes: int = 0

    def count(self, n_bytes: int) -> None:
        """Allow for a write that needs no further record."""
        self.stamp.value = WRITING
        if self.limit.value >= 0:
            self.limit.value += n_bytes


class UndoLog:
    """The changes since one snapshot.

    Parameters
    ----------
    folder : Path
        Where to keep backups. It is created when it is first needed.
    remember : callable
        Stores a record durably.

    Attributes
    ----------
    shares_files : bool
        Whether to record that another process has replaced a file between two of the job's changes.
    """

    def __init__(
        self, folder: Path, remember: Callable[[Change], None], copied_bytes: int = COPIED_BYTES
    ) -> None:
        self.folder = folder
        self.shares_files = False
        self._remember = remember
        self.files: dict[str, LoggedFile] = {}
        self._room_bytes = copied_bytes
        self.is_full = False

    def record_if_first(self, kind: Kind, path: str) -> None:
        """Record a coming change that needs no backup, unless an earlier record of its path covers it."""
        file = self._file(path)
        if file is not None and not file.recorded:
            self._record(kind, path, file)

    def before_append(self, path: str) -> None:
        """Record that a file is about to grow."""
        file = self._file(path)
        if file is None:
            return
        size_bytes = size_of(path)
        if file.recorded.isdisjoint(("extended", "replaced")):
            file.kept_bytes = size_bytes
            self._record("extended", path, file)
        self._set_limit(path, file, size_bytes)

    def before_write(self, path: str, position: int) -> None:
        """Record that a file object which is not in append mode is about to write at a position."""
        file = self._file(path)
        if file is None:
            return
        size_bytes = size_of(path)
        if "created" not in file.recorded:
            kept_bytes = file.kept_bytes if "extended" in file.recorded else size_bytes
            if position < kept_bytes:
                self.before_replace(path, "modify")
            else:
                self.before_append(path)
        self._set_limit(path, file, max(size_bytes, position))

    def before_replace(self, path: str, way: Way) -> None:
        """Keep a file or link that is about to lose its content, or record a directory's removal."""
        file = self._file(path)
        if file is None:
            return
        may_empty = False
        is_open = way == "modify" and file.stamp.value == WRITING  # as when a ZIP archive gets its sizes
        if self.shares_files and file.recorded and not is_open and not _has_stamp(path, file):
            file.limit.value = SHARED
        if is_folder(path):
            self.record_if_first("removed folder", path)
        elif file.recorded.isdisjoint(("created", "replaced")):
            may_empty = self._back_up(path, self.folder / str(file.number), way)
            self._record("replaced", path, file)
        if way != "modify":
            self._set_limit(path, file, 0)
        if may_empty:
            _detach(path)

    def note_written(self, path: str, source: str) -> None:
        """Learn that the job has written a file, or is about to rename `source` to it."""
        version = version_of(source)
        if path in self.files and version is not None:
            self.files[path].stamp.value = version.modified_ns

    def stop_counting(self, path: str) -> None:
        """Attribute all further growth of a file to the job."""
        file = self.files.get(path)
        if file is not None and file.limit.value != SHARED:
            file.limit.value = ANY_SIZE

    def resume_counting(self, path: str) -> None:
        """Attribute a file's present size to the job, but no further growth that is not announced."""
        file = self.files.get(path)
        if file is not None and file.limit.value == ANY_SIZE:
            file.limit.value = size_of(path)

    @functools.cached_property
    def _tables(self) -> list[mmap.mmap | bytearray]:
        return [_new_table(self.folder / name) for name in ("limits", STAMPS)]

    def _file(self, path: str) -> LoggedFile | None:
        """Return what is known about a file, or None if the log has no room for it."""
        if path in self.files:
            return self.files[path]
        if len(self.files) >= MOST_FILES:
            if not self.is_full:
                self.is_full = True
                self._remember(Change("overflow", path, 0, 0, str(self.folder), 0))
            return None
        number = len(self.files)
        limit, stamp = (_NUMBER.from_buffer(table, number * _NUMBER_BYTES) for table in self._tables)
        limit.value = size_of(path)
        file = self.files[path] = LoggedFile(number, limit, stamp)
        return file

    def _record(self, kind: Kind, path: str, file: LoggedFile) -> None:
        file.recorded.add(kind)
        before = None if kind == "created" else version_of(path)
        size_bytes, modified_ns = before or (0, 0)
        self._remember(Change(kind, path, size_bytes, modified_ns, str(self.folder), file.number))

    def _set_limit(self, path: str, file: LoggedFile, limit: int) -> None:
        if file.limit.value not in (ANY_SIZE, SHARED):
            file.limit.value = SHARED if size_of(path) > file.limit.value else limit

    def _back_up(self, path: str, backup: Path, way: Way) -> bool:
        """Keep a file if that is cheap. Return whether truncating the file would also empty the backup."""
        found = os.lstat(path)
        can_detach = found.st_nlink == 1 and posix.is_mine(found) and os.access(path, os.W_OK)
        will_detach = way == "truncate" and can_detach and found.st_size > _SMALL_BYTES
        gets_new_inode = way == "truncate" and found.st_size > _SMALL_BYTES and will_replace(path)
        if way == "unlink" or will_detach or gets_new_inode:
            with contextlib.suppress(OSError):  # the directories are on different file systems
                os.link(path, backup, follow_symlinks=False)
                return will_detach and not gets_new_inode
        if found.st_size <= self._room_bytes:
            self._room_bytes -= found.st_size
            # A partial copy does not have the recorded version.
            with contextlib.suppress(OSError):
                shutil.copy2(path, backup, follow_symlinks=False)
        return False


def _has_stamp(path: str, file: LoggedFile) -> bool:
    """Return whether a file is missing, or has not changed since the job last closed it."""
    now = version_of(path)
    return now is None or is_folder(path) or now.modified_ns == file.stamp.value


def _detach(path: str) -> None:
    """Replace a file that is about to be truncated with an empty one, so that its backup keeps the data."""
    file = Path(path)
    found = file.stat()
    file.unlink()
    file.touch()
    with contextlib.suppress(OSError):  # the user is not in that group
        os.chown(path, -1, found.st_gid)
    file.chmod(stat.S_IMODE(found.st_mode))
