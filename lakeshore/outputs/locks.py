"""File locks that end with their process, and that also exclude the other threads of that process."""

from __future__ import annotations

import contextlib
import errno
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from lakeshore.base import posix

_FIRST_PAUSE: Final = 0.0005
_LONGEST_PAUSE: Final = 0.05

if sys.platform == "win32":

    def _lock_first_byte(file: BinaryIO, *, is_release: bool) -> None:
        try:
            import msvcrt
        except ImportError:
            raise OSError(errno.ENOLCK, "this Python has no file locks") from None
        msvcrt.locking(file.fileno(), msvcrt.LK_UNLCK if is_release else msvcrt.LK_NBLCK, 1)

    def try_lock(file: BinaryIO) -> bool:
        """Lock a file, or return False if it is locked."""
        try:
            _lock_first_byte(file, is_release=False)
        except PermissionError:
            return False
        return True

    def release(file: BinaryIO) -> None:
        """Unlock and close a file."""
        with file, contextlib.suppress(OSError):
            _lock_first_byte(file, is_release=True)

else:
    import fcntl

    try_lock = posix.lock_if_free

    def release(file: BinaryIO) -> None:
        """Unlock and close a file. Closing is not enough, since a forked process may have it open too."""
        with file, contextlib.suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_UN)


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock of a file."""
    file = path.open("ab", buffering=0)
    try:
        return not try_lock(file)
    finally:
        release(file)


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the lock of a file. This polls, because a job cannot be cancelled within a system call."""
    file = path.open("ab", buffering=0)
    try:
        pause = _FIRST_PAUSE
        while not try_lock(file):
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
        yield
    finally:
        release(file)
