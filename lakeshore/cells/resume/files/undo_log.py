"""`UndoLog`: record how to undo each change to a file, before the change happens."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, NamedTuple

from lakeshore import posix
from lakeshore.cells.resume.files.paths import is_folder, size_of, version_of
from lakeshore.tracking.reads import Reads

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
_NUMBER_BYTES: Final = 8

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


def write_limit(folder: str, number: int, limit: int) -> None:
    """Store the largest size that a file can have if only the job has written to it.

    This happens for each write, so it does not wait for the disk. If the machine crashes, the limit may be
    too low, and the file then counts as shared.
    """
    write_number(f"{folder}/limits", number, limit)


def read_limit(change: Change) -> int | None:
    """Return the limit of a changed file, or None if this machine does not have it."""
    return read_number(Path(change.folder, "limits"), change.number)


def write_number(table: str, index: int, value: int) -> None:
    """Write one entry of a table that has a number for each changed file."""
    with contextlib.suppress(OSError):  # a file without its entry counts as shared
        descriptor = os.open(table, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.pwrite(descriptor, value.to_bytes(_NUMBER_BYTES, signed=True), index * _NUMBER_BYTES)
        finally:
            os.close(descriptor)


def read_number(table: Path, index: int) -> int | None:
    """Return an entry that `write_number` has written, or None if the table is missing."""
    try:
        numbers = table.read_bytes()
    except OSError:
        return None
    start = index * _NUMBER_BYTES
    return int.from_bytes(numbers[start : start + _NUMBER_BYTES], signed=True)


@dataclass(slots=True)
class _File:
    number: int
    limit: int
    recorded: set[Kind] = field(default_factory=set)
    kept_bytes: int = 0
    """The length of the beginning that has to stay as it is, unless the file has a backup."""


class UndoLog:
    """The changes since one snapshot.

    Parameters
    ----------
    folder : Path
        Where to keep backups. It is created when it is first needed.
    remember : callable
        Stores a record durably.
    reads : Reads
        The job's inputs, to which a backup must not add its file.
    """

    def __init__(
        self, folder: Path, remember: Callable[[Change], None], reads: Reads, copied_bytes: int = COPIED_BYTES
    ) -> None:
        self.folder = folder
        self._remember = remember
        self._reads = reads
        self._files: dict[str, _File] = {}
        self._room_bytes = copied_bytes
        self.is_full = False

    def before_create(self, path: str) -> None:
        """Record that a missing file, link or directory is about to be created."""
        file = self._file(path)
        if file is not None and not file.recorded:
            self._record("created", path, file)

    def before_append(self, path: str, n_bytes: int = 0) -> None:
        """Record that a file is about to grow by at most `n_bytes`."""
        file = self._file(path)
        if file is None:
            return
        size_bytes = size_of(path)
        if file.recorded.isdisjoint(("extended", "replaced")):
            file.kept_bytes = size_bytes
            self._record("extended", path, file)
        self._set_limit(path, file, size_bytes + n_bytes)

    def before_write(self, path: str, position: int, n_bytes: int) -> None:
        """Record a write through a file object that is not in append mode."""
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
        self._set_limit(path, file, max(size_bytes, position + n_bytes))

    def before_replace(self, path: str, way: Way) -> None:
        """Keep a file or link that is about to lose its content, or record a directory's removal."""
        file = self._file(path)
        if file is None:
            return
        may_empty = False
        if is_folder(path):
            if not file.recorded:
                self._record("removed folder", path, file)
        elif file.recorded.isdisjoint(("created", "replaced")):
            may_empty = self._back_up(path, self.folder / str(file.number), way)
            self._record("replaced", path, file)
        if way != "modify":
            self._set_limit(path, file, 0)
        if may_empty:
            _detach(path)

    def before_exposure(self, path: str) -> None:
        """Record that code which cannot be observed may change a file."""
        file = self._file(path)
        if file is not None and not file.recorded:
            self._record("exposed", path, file)

    def note_writing(self, path: str) -> None:
        """Learn that a write is about to begin, which `note_written` follows."""

    def note_written(self, path: str, source: str) -> None:
        """Learn that the job has written a file, or is about to rename `source` to it."""

    def stop_counting(self, path: str) -> None:
        """Attribute all further growth of a file to the job."""
        file = self._files.get(path)
        if file is not None and file.limit != SHARED:
            file.limit = ANY_SIZE
            write_limit(str(self.folder), file.number, file.limit)

    def resume_counting(self, path: str) -> None:
        """Attribute a file's present size to the job, but no further growth that is not announced."""
        file = self._files.get(path)
        if file is not None and file.limit == ANY_SIZE:
            file.limit = size_of(path)
            write_limit(str(self.folder), file.number, file.limit)

    def _file(self, path: str) -> _File | None:
        """Return what is known about a file, or None if the log has no room for it."""
        if path in self._files:
            return self._files[path]
        if len(self._files) >= MOST_FILES:
            if not self.is_full:
                self.is_full = True
                self._remember(Change("overflow", path, 0, 0, str(self.folder), 0))
            return None
        if not self._files:
            with contextlib.suppress(OSError):  # the files then have neither backups nor limits
                self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = _File(number=len(self._files), limit=size_of(path))
        self._files[path] = file
        write_limit(str(self.folder), file.number, file.limit)
        return file

    def _record(self, kind: Kind, path: str, file: _File) -> None:
        file.recorded.add(kind)
        size_bytes, modified_ns = version_of(path) or (0, 0)
        self._remember(Change(kind, path, size_bytes, modified_ns, str(self.folder), file.number))

    def _set_limit(self, path: str, file: _File, limit: int) -> None:
        if file.limit in (ANY_SIZE, SHARED):
            return
        file.limit = SHARED if size_of(path) > file.limit else limit
        write_limit(str(self.folder), file.number, file.limit)

    def _back_up(self, path: str, backup: Path, way: Way) -> bool:
        """Keep a file if that is cheap. Return whether truncating the file would also empty the backup."""
        found = os.lstat(path)
        can_detach = found.st_nlink == 1 and posix.is_mine(found) and os.access(path, os.W_OK)
        will_detach = way == "truncate" and can_detach and found.st_size > _SMALL_BYTES
        if way == "unlink" or will_detach:
            with contextlib.suppress(OSError):  # the directories are on different file systems
                os.link(path, backup, follow_symlinks=False)
                return will_detach
        if found.st_size <= self._room_bytes:
            self._room_bytes -= found.st_size
            # A partial copy does not have the recorded version.
            with self._reads.copying(path), contextlib.suppress(OSError):
                shutil.copy2(path, backup, follow_symlinks=False)
        return False


def _detach(path: str) -> None:
    """Replace a file that is about to be truncated with an empty one, so that its backup keeps the data."""
    file = Path(path)
    found = file.stat()
    file.unlink()
    file.touch()
    with contextlib.suppress(OSError):  # the user is not in that group
        os.chown(path, -1, found.st_gid)
    file.chmod(stat.S_IMODE(found.st_mode))
