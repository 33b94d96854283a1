"""Let the processes of a machine share one verification of a content file.

The process that writes a file verifies it, and then sets its modification time to the present, with a
checksum in the digits below a millisecond. That needs no space, and any later change to the file breaks it. A
copy of the file, another machine, a reboot and a file system with coarser times all see no valid seal.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
import zlib
from pathlib import Path
from typing import Final

from lakeshore.base.processes.identity import boot_id

_MILLISECOND_NS: Final = 10**6
_SEALING_NS: Final = 3 * _MILLISECOND_NS
"""A later change of status is not the sealing, but may be a program that has restored the time."""
_boot_id = functools.cache(boot_id)


def seal(path: Path) -> None:
    """Record that a file has just been verified."""
    with contextlib.suppress(OSError):  # its readers then verify it again
        checksum = _checksum(path, path.stat())
        now = time.time_ns()
        os.utime(path, ns=(now, now - (now - checksum) % _MILLISECOND_NS))


def is_sealed(path: Path, found: os.stat_result, within: float) -> bool:
    """Return whether this machine has verified a file within some seconds, and it has not changed since."""
    if not 0 <= time.time_ns() - found.st_mtime_ns < within * 1e9:
        return False
    if found.st_ctime_ns - found.st_mtime_ns > _SEALING_NS:
        return False
    return found.st_mtime_ns % _MILLISECOND_NS == _checksum(path, found)


def _checksum(path: Path, found: os.stat_result) -> int:
    """Return a number of nanoseconds below a millisecond. It is never 0, which coarse clocks always give."""
    return 1 + zlib.crc32(f"{_boot_id()} {found.st_ino} {path.name}".encode()) % (_MILLISECOND_NS - 1)
