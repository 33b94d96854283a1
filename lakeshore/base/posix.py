"""Wrappers for POSIX-only features that can also be imported on Windows."""

from __future__ import annotations

import contextlib
import os
import signal
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import IO, Any, BinaryIO, Final

from lakeshore.errors import LakeshoreError, NotSupported

NO_FOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)
NO_BLOCK: Final[int] = getattr(os, "O_NONBLOCK", 0)
"""Flags for `os.open`, or 0 if the platform lacks them."""
SIGKILL: Final[int] = getattr(signal, "SIGKILL", signal.SIGTERM)
"""On Windows, `os.kill` ends a process at once with either signal."""


def require(what: str, instead: str = "") -> None:
    """Raise an error if the platform lacks the POSIX processes and signals that a feature needs.

    Parameters
    ----------
    what : str
        The name of the feature, used as the subject of the error message.
    instead : str
        A sentence that suggests an alternative.

    Raises
    ------
    NotSupported
        On Windows.
    """
    if not hasattr(os, "fork"):
        raise NotSupported(f"{what} needs Linux or macOS. On Windows, run it in WSL. {instead}".rstrip())


def after_fork(function: Callable[[], object]) -> None:
    """Call `function` in each child that this process forks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=function)


def send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, unless it has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


@contextlib.contextmanager
def handling_signals(handler: Callable[[int, FrameType | None], object], *numbers: int) -> Iterator[None]:
    """Handle signals with `handler` during the block."""
    old = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous in old.items():
            signal.signal(number, previous or signal.SIG_DFL)  # it is None if C code had installed it


def try_flock(file: int | IO[Any], operation: int) -> None:
    """Lock or unlock a file with `fcntl.flock`, or do nothing on a network file system without locks."""
    import fcntl  # Windows lacks it

    with contextlib.suppress(OSError):
        fcntl.flock(file, operation)


@contextlib.contextmanager
def opened(path: str | Path, flags: int, mode: int = 0o777) -> Iterator[int]:
    """Open a file in binary mode with `os.open`, and close its descriptor after the block.

    The default of Windows is text mode, in which even opening a file can remove a Ctrl-Z from its end:
    https://learn.microsoft.com/cpp/c-runtime-library/translation-mode-constants
    """
    descriptor = os.open(path, flags | getattr(os, "O_BINARY", 0), mode)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def write_atomically(path: Path, data: bytes, *, suffix: str = ".new") -> None:
    """Replace a file, so that no reader sees a part of it. It is not flushed to disk.

    Parameters
    ----------
    suffix : str
        That of the temporary file. Writers that may run at the same time need different ones.
    """
    draft = path.with_suffix(suffix)
    draft.write_bytes(data)
    draft.replace(path)


@contextlib.contextmanager
def replacing(path: Path, draft: Path, opener: Callable[[str, int], int] | None = None) -> Iterator[BinaryIO]:
    """Write the file `draft` in the block. It replaces `path` once it is on the disk, or else is deleted."""
    try:
        with open(draft, "wb", opener=opener) as file:
            yield file
            flush_to_disk(file)
        draft.replace(path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def flush_to_disk(file: IO[Any]) -> None:
    """Write the buffer of an open file, and wait until the disk has its data."""
    file.flush()
    os.fsync(file.fileno())


def is_mine(status: os.stat_result) -> bool:
    """Return whether a file belongs to this user. It is always true on Windows, where `stat` has no owner."""
    return not hasattr(os, "geteuid") or status.st_uid == os.geteuid()


def is_private(status: os.stat_result) -> bool:
    """Return whether only this user can access a file. Always true on Windows, which has no file modes."""
    return not hasattr(os, "geteuid") or (is_mine(status) and not status.st_mode & 0o077)


def private_folder(name: str) -> Path:
    """Return a directory on the local disk that only this user can access, creating it if necessary.

    It is in /tmp and not in $TMPDIR, which may differ between processes, and may be too long for a socket.

    Raises
    ------
    LakeshoreError
        If the path exists, and other users could access it.
    """
    import tempfile  # few processes need it

    base = Path("/tmp") if os.name == "posix" else Path(tempfile.gettempdir())  # noqa: S108 - checked below
    user = os.geteuid() if hasattr(os, "geteuid") else None
    # In a rootless container, every user has the id 0. See `lakeshore.planes.ssh.tools`.
    folder = base / f"lakeshore-{name}-{os.environ.get('LAKESHORE_OUTER_UID', user) if user == 0 else user}"
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    if not (stat.S_ISDIR(found.st_mode) and is_private(found)):
        raise LakeshoreError(
            f"cannot use {folder}: it must be a directory that only you can access. Delete that path and try "
            "again."
        )
    return folder


def lock_if_free(file: int | IO[Any]) -> bool:
    """Lock a file with `fcntl.flock`, or return False if it is locked. Without locks, raise `OSError`."""
    import fcntl  # Windows lacks it

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def read_file(path: str | Path) -> bytes | None:
    """Return the content of a file, or None if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - twice as fast
            return file.readall()
    except (OSError, RuntimeError):  # a job's view raises the latter if it cannot tell the version
        return None
