"""Measure and limit the space that the files of kernels take on the host."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.shipping.chunks import size_in
from lakeshore.shipping.cluster_sharing import STATE
from lakeshore.shipping.host_copies import paths_of_jobs
from lakeshore.shipping.kernel_copies import FOLDER, UNLISTED, KernelCopies
from lakeshore.shipping.kernel_guard import INDEX, Index, is_within
from lakeshore.shipping.placed_files import adopt_written
from lakeshore.worker.os_process import NOTEBOOK_FOLDERS

KEPT_SECONDS: Final = 30 * 86400.0
"""How long an unused copy of a file that was sent stays. It is sent again when it is needed."""
_LOCK: Final = "kernel-copies.lock"
_STAMP: Final = "kernel-copies.pruned"
_PAUSE_SECONDS: Final = 86400.0


def read_index(file: Path) -> Index:
    """Return what a depot has published."""
    return Index(*json.loads(file.read_bytes().partition(b"\n")[2]))


def sent_bytes(kernel: Path) -> int:
    """Return the size of the copies that the kernel with this directory uses."""
    try:
        index = read_index(kernel / INDEX)
    except (OSError, ValueError):
        return 0
    copies = KernelCopies(kernel.parents[1] / "work" / STATE)
    copies.refresh()
    pairs = (pair for path, pair in copies.pairs.items() if index.tracks(path))
    return sum(size_in(pair.far) for pair in pairs if pair.kind in ("sent", "job's"))


@contextlib.contextmanager
def without_pruning(home: Path) -> Iterator[None]:
    """Keep other processes from running `prune_host` during the block."""
    with (home / "work" / STATE / _LOCK).open("a+b") as lock:
        posix.try_flock(lock, fcntl.LOCK_SH)  # without locks, nothing is pruned
        yield


def prune_host(home: Path) -> None:
    """Delete the old copies that no kernel or job uses, and shorten their record, at most once a day."""
    state = home / "work" / STATE
    stamp = state / _STAMP
    if stamp.exists() and stamp.stat().st_mtime > time.time() - _PAUSE_SECONDS:
        return
    with contextlib.suppress(OSError, ValueError), (state / _LOCK).open("a+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with paths_of_jobs(state) as of_jobs:
            stamp.touch()
            indexes = list(map(read_index, home.glob(f"kernels/*/{INDEX}")))
            copies = KernelCopies(state)
            copies.refresh()
            unused = [
                path
                for path in copies.pairs.keys() - of_jobs
                if not any(each.tracks(path) for each in indexes)
            ]
            top = str((home / "work" / NOTEBOOK_FOLDERS).resolve())  # the directory of --cd is the user's
            for path in sorted(
                (path for path in unused if is_within(path, top) and _is_old(path)), reverse=True
            ):
                _remove_copy(path, copies)
            copies.rewrite(without={path for path in unused if not os.path.lexists(path)})


def _is_old(path: str) -> bool:
    try:
        found = os.lstat(path)
    except OSError:
        return False
    return max(found.st_atime, found.st_ctime) < time.time() - KEPT_SECONDS


def _remove_copy(path: str, copies: KernelCopies) -> None:
    adopt_written(path)
    with contextlib.suppress(OSError):  # the directory has files that were written on the host
        if copies.pairs[path].far == FOLDER and copies.pairs[path].kind != "user's":
            Path(path, UNLISTED).unlink(missing_ok=True)
            Path(path).rmdir()
        elif copies.is_copy(path):
            Path(path).unlink()
