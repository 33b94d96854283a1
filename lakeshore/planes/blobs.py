"""Atomically written blobs in a local directory, used for a server's files and a plane's content."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix

FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The error numbers of a full disk."""
_READ_BYTES: Final = 1024 * 1024
SCRATCH: Final = "scratch"
"""The subdirectory for incomplete blobs."""


class FolderStore:
    """Named blobs in a local directory. All methods block."""

    def __init__(self, base: Path) -> None:
        self._base = base
        base.mkdir(mode=0o700, parents=True, exist_ok=True)

    @contextlib.contextmanager
    def scratch(self) -> Iterator[Path]:
        """Yield a temporary file to write to. It is removed after the block unless it was passed to `put`."""
        folder = self._base / SCRATCH
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with temporary_file(folder) as file:
            yield file

    def put(self, name: str, file: Path, *, flushes_drive: bool = True) -> None:
        """Atomically move a scratch file into place as the blob `name`. For the option, see `sync`."""
        target = self._base / name
        sync(file, flushes_drive=flushes_drive)
        while True:
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                file.replace(target)
            except FileNotFoundError:  # another upload may have removed the directory when it finished
                if not file.exists():
                    raise
            else:
                break
        with contextlib.suppress(FileNotFoundError):  # as above
            sync(target.parent, flushes_drive=flushes_drive)

    def size(self, name: str) -> int | None:
        """Return a blob's size in bytes, or None if it does not exist."""
        try:
            return (self._base / name).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, name: str) -> bytes:
        """Return all of a small blob. Raise `FileNotFoundError` if it does not exist."""
        return (self._base / name).read_bytes()

    def parts(self, name: str, first: int = 0, size: int | None = None) -> Iterator[bytes]:
        """Yield a blob's bytes from the offset `first`. Raise `FileNotFoundError` if it does not exist."""
        with (self._base / name).open("rb") as file:
            file.seek(first)
            yield from read_parts(file, size)

    def names(self, folder: str) -> dict[str, int]:
        """Return the names in a directory with their sizes in bytes."""
        return {name: stat.st_size for name, stat in self._stats(folder).items()}

    def _stats(self, folder: str) -> dict[str, os.stat_result]:
        stats = {}
        with contextlib.suppress(FileNotFoundError):
            for entry in os.scandir(self._base / folder):
                with contextlib.suppress(FileNotFoundError):  # removed meanwhile
                    stats[entry.name] = entry.stat()
        return stats

    def drop(self, folder: str) -> None:
        """Remove a directory and everything in it."""
        shutil.rmtree(self._base / folder, ignore_errors=True)

    def tidy(self, folder: str, seconds: float) -> None:
        """Remove the entries of a directory that have not been modified for `seconds`."""
        for name in self.old(folder, seconds):
            path = self._base / folder / name
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)

    def remove_broken_writes(self, seconds: float) -> None:
        """Remove the scratch files of interrupted writes that are older than `seconds`."""
        self.tidy(SCRATCH, seconds)

    def keep(self, name: str) -> bool:
        """Touch a blob so that cleanup does not remove it. Return False if it does not exist."""
        try:
            os.utime(self._base / name)
        except FileNotFoundError:
            return False
        return True

    def old(self, folder: str, seconds: float) -> dict[str, int]:
        """Return the names and sizes of a directory's entries that have not been modified for `seconds`."""
        now = time.time()
        return {
            name: stat.st_size for name, stat in self._stats(folder).items() if now - stat.st_mtime > seconds
        }

    def has_arrived_within(self, name: str, seconds: float) -> bool:
        """Return whether a blob was put here within `seconds`, even by a copy that kept its timestamps."""
        try:
            return time.time() - (self._base / name).stat().st_ctime < seconds
        except FileNotFoundError:
            return False

    def remove(self, name: str, seconds: float) -> bool:
        """Remove a blob unless it was modified within `seconds`. Return whether it was removed."""
        path = self._base / name
        try:
            if time.time() - path.stat().st_mtime < seconds:
                return False
            path.unlink()
        except FileNotFoundError:
            return False
        return True


def file_bytes(path: Path) -> int:
    """Return the size of a file, or 0 if it does not exist."""
    try:
        return path.stat().st_size
    except (FileNotFoundError, NotADirectoryError):
        return 0


def free_bytes(folder: Path) -> int:
    """Return the space that this process can still use on a disk, or `sys.maxsize` if it reports none."""
    disk = shutil.disk_usage(folder)
    if disk.total == 0:  # as on some FUSE file systems
        return sys.maxsize
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    return disk.total - disk.used if is_root else disk.free  # root may use the reserved blocks


def try_lock(descriptor: int, *, if_unsupported: bool) -> bool:
    """Try to lock a file without waiting. Return `if_unsupported` if its file system has no locks."""
    if sys.platform == "win32":
        return if_unsupported
    try:
        return posix.lock_if_free(descriptor)
    except OSError:
        return if_unsupported


def sync(path: Path, *, flushes_drive: bool = True) -> None:
    """Flush a file, or the entries of a directory, to disk.

    On macOS, fsync(2) leaves data in the drive's cache, and flushing that takes up to 20 ms. One flush also
    covers everything that was synced before it without `flushes_drive`: see F_FULLFSYNC in Apple's fcntl(2).
    """
    if sys.platform == "win32" and path.is_dir():  # Windows cannot open a directory
        return
    with posix.opened(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY) as descriptor:
        if sys.platform == "darwin" and flushes_drive:
            import fcntl

            with contextlib.suppress(OSError):  # not every file system supports F_FULLFSYNC
                fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        os.fsync(descriptor)


@contextlib.contextmanager
def temporary_file(folder: Path | None) -> Iterator[Path]:
    """Yield the path of a new file, which is removed after the block."""
    fd, name = tempfile.mkstemp(prefix="lakeshore-storage-", dir=folder)
    os.close(fd)
    try:
        yield Path(name)
    finally:
        Path(name).unlink(missing_ok=True)


def read_parts(file: Any, size: int | None) -> Iterator[bytes]:
    """Yield the next `size` bytes of a file, or all of them, in parts."""
    rest: float = math.inf if size is None else size
    while data := file.read(int(min(_READ_BYTES, rest))):
        rest -= len(data)
        yield data
