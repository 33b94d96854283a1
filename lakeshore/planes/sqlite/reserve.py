"""Disk space that a SQLite plane sets aside, so that jobs can be deleted when the disk is full.

Deleting a row first needs space in the WAL, and emptying the WAL may first need space in the database file.
Even opening the database needs space, for its -shm file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.planes.blobs import free_bytes
from lakeshore.planes.sqlite.files import make_private

_LEAST_BYTES: Final = 512 * 1024
_MOST_BYTES: Final = 8 * 1024 * 1024
_OPENING_BYTES: Final = 64 * 1024
_FLAGS: Final = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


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
