"""Delete the kernels that have long been unused, but only well after a notebook has shown a warning."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base.text import timestamp
from lakeshore.kernel.options import KEPT_SECONDS, KernelFolder

_NOTICE_SECONDS: Final = 14 * 86400.0
_KEEP: Final = "keep"
"""The file that exempts a kernel, or all kernels of a machine if it is beside their directories."""
_WARNED: Final = "warned"


def deleted_at(folder: KernelFolder) -> float | None:
    """Return the time from which a kernel may be deleted, or None if no warning is due."""
    with contextlib.suppress(OSError):
        used_at = max(folder.inbox.stat().st_mtime, folder.path.stat().st_mtime)
        is_kept = (folder.path / _KEEP).exists() or folder.path.with_name(_KEEP).exists()
        if not is_kept and time.time() > used_at + KEPT_SECONDS - _NOTICE_SECONDS:
            return (_warned_at(folder) or time.time()) + _NOTICE_SECONDS
    return None


def _warned_at(folder: KernelFolder) -> float | None:
    """Return the time of the first warning since a kernel has last run."""
    times = (file.stat().st_mtime for file in folder.path.glob(_WARNED))
    return next((each for each in times if each > folder.path.stat().st_mtime), None)


def _expiring(parent: Path) -> Iterator[tuple[KernelFolder, float]]:
    for inbox in sorted(parent.glob("*/inbox")):
        folder = KernelFolder(inbox.parent)
        if (moment := deleted_at(folder)) is not None:
            yield folder, moment


def warning(parent: Path) -> str | None:
    """Return the warning about the unused kernels in a directory, and start their period of notice."""
    lines = []
    for folder, moment in _expiring(parent):
        with contextlib.suppress(OSError):
            if _warned_at(folder) is None:
                before = folder.path.stat()
                (folder.path / _WARNED).touch()
                os.utime(folder.path, (before.st_atime, before.st_mtime))  # the warning is no use of it
            if moment > time.time():
                lines.append(f"\n  {folder.path.name}, after {timestamp(moment)}")
    if not lines:
        return None
    return (
        f"these unused kernels will be deleted with their saved variables:{''.join(lines)}\n"
        "`%lakeshore kernel list` shows their notebooks. To prevent this, run `%lakeshore kernel keep ID` or "
        "`%lakeshore kernel keep --all`."
    )


def delete_expired(parent: Path) -> None:
    """Delete the kernels in a directory whose period of notice is over."""
    for folder, moment in _expiring(parent):
        if moment < time.time():
            folder.delete()


def set_kept(path: Path, *, is_kept: bool) -> None:
    """Set whether the kernel with this directory, or all kernels in it, are exempt."""
    if is_kept:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        (path / _KEEP).touch()
    else:
        (path / _KEEP).unlink(missing_ok=True)
