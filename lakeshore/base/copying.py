"""Copy and link files, so that each keeps its modification time, and nobody sees half of a copy."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any, Final

_FICLONE: Final = 0x40049409
_WAL_HEADER: Final = re.compile(rb"SQLite format 3\0..\x02", re.DOTALL)
_without_clones: Final[set[int | None]] = set()
"""The devices that have refused one. Each attempt creates and removes a file."""


def clone(source: str, target: str) -> bool:
    """Make a copy that takes no space, as APFS, Btrfs and XFS can. Return whether that was possible."""
    if sys.platform == "darwin":
        return bool(_libc().clonefile(os.fsencode(source), os.fsencode(target), 0) == 0)
    if sys.platform == "win32":
        return False
    import fcntl  # Windows has none

    device = None
    try:
        if (device := os.stat(source).st_dev) in _without_clones:  # noqa: PTH116 - faster
            return False
        with Path(source).open("rb") as old, Path(target).open("xb") as new:
            fcntl.ioctl(new, _FICLONE, old.fileno())
        shutil.copystat(source, target)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            _without_clones.add(device)
        Path(target).unlink(missing_ok=True)
        return False
    return True


@functools.cache
def _libc() -> Any:
    return ctypes.CDLL(None)


def link(source: str, target: str) -> bool:
    """Make a hard link. If that is impossible, as between disks, make a symbolic one and return False."""
    try:
        os.link(source, target, follow_symlinks=False)
    except FileNotFoundError:
        raise
    except OSError:
        Path(target).symlink_to(source)
        return False
    return True


def put(source: Path, target: Path, *, may_link: bool = False) -> None:
    """Replace `target` with a copy of a file or of a symbolic link."""
    target.parent.mkdir(parents=True, exist_ok=True)
    draft = target.with_name(f".lakeshore-{os.urandom(8).hex()}")
    try:
        if source.is_symlink():
            draft.symlink_to(source.readlink())
        elif not clone(str(source), str(draft)) and not (may_link and _has_linked(source, draft)):
            shutil.copy2(source, draft)
        draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)


def _has_linked(source: Path, target: Path) -> bool:
    with contextlib.suppress(OSError):
        target.hardlink_to(source)
        return True
    return False


def detach(path: Path) -> None:
    """Replace a link with a copy of its file. If that fails, the link is removed, so the file is safe."""
    try:
        put(path.resolve(), path)
    except OSError:
        path.unlink(missing_ok=True)
        raise


def extend(source: Path, copy: Path, most_bytes: int) -> bool:
    """Update a copy in place if its file has only grown, since a viewer of logs keeps it open."""
    found = source.lstat()
    if source.is_symlink() or copy.is_symlink() or copy.stat().st_nlink > 1:
        return False
    if not copy.stat().st_size < found.st_size <= most_bytes:
        return False
    content = source.read_bytes()
    with copy.open("r+b") as file:
        if not content.startswith(file.read()):
            return False
        file.write(content[file.tell() :])
    os.utime(copy, ns=(found.st_atime_ns, found.st_mtime_ns))
    return True


def overwrite(source: Path, target: Path, descriptor: int) -> bool:
    """Copy into a file that this process writes, so that a memory map or a log handler stays attached.

    Return False if it only reads the file, since the values that it has mapped must not change.
    """
    import fcntl  # Windows has none

    is_read = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
    with source.open("rb") as file:  # SQLite would apply its write-ahead log to the wrong database
        has_log = target.name.endswith(("-wal", "-shm")) or _WAL_HEADER.match(file.read(19))
    is_link = source.is_symlink() or target.is_symlink() or target.stat().st_nlink > 1
    # Reading a map beyond the end of its file would kill the process.
    if is_read or has_log or is_link or source.stat().st_size < target.stat().st_size:
        return False
    with source.open("rb") as old, target.open("r+b") as new:
        shutil.copyfileobj(old, new)
    shutil.copystat(source, target)
    return True
