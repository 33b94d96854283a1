"""Keep a download cache within its size limit and within the free space of its disk.

Listing a large cache takes longer than a download. Each process therefore adds its own downloads to the size
that it last found, and lists the cache again only if it may have to evict files, or has added a twentieth of
what the cache may hold. That bounds the error that the downloads of other processes cause.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.planes.blobs import free_bytes
from lakeshore.wire.content import NAME

_SPARED_BYTES: Final = 1024**3
"""The free space that a cache leaves to other programs, if its disk has at least twice as much."""
_STEPS: Final = 20


class CachedFile(NamedTuple):
    """A complete or incomplete download. The least recently used file sorts first."""

    used_at: float
    size_bytes: int
    path: str


@dataclass(slots=True)
class _Estimate:
    listed_bytes: int
    added_bytes: int = 0


_estimates: dict[Path, _Estimate] = {}


def cached_files(root: Path) -> list[CachedFile]:
    """List the files of all namespaces in a cache."""
    files = []
    for folder in root.glob("*/"):
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if NAME.fullmatch(entry.name.removesuffix(".part")):
                    with contextlib.suppress(FileNotFoundError):  # it was evicted meanwhile
                        found = entry.stat()
                        used_at = max(found.st_atime, found.st_mtime)
                        files.append(CachedFile(used_at, found.st_size, entry.path))
    return files


def capacity(root: Path, limit_bytes: int, used_bytes: int) -> int:
    """Return the size that a cache may reach, given its limit and the free space of its disk."""
    available = free_bytes(root) + used_bytes
    return min(limit_bytes, max(available - _SPARED_BYTES, available // 2))


def make_room(root: Path, limit_bytes: int, n_bytes: int, evict: Callable[[Path], bool]) -> None:
    """Evict the least recently used files until `n_bytes` more fit. `evict` returns whether it did so."""
    estimate = _estimates.get(root)
    if estimate is not None:
        used = estimate.listed_bytes + estimate.added_bytes
        most = capacity(root, limit_bytes, used)
        estimate.added_bytes += n_bytes
        if used + n_bytes <= most and estimate.added_bytes <= most // _STEPS:
            return
    files = cached_files(root)
    used = sum(file.size_bytes for file in files)
    most = capacity(root, limit_bytes, used)
    if used + n_bytes > most:
        target = most - most // _STEPS  # so that the next downloads need no listing
        for file in sorted(files):
            if used + n_bytes <= target:
                break
            if evict(Path(file.path)):
                used -= file.size_bytes
    _estimates[root] = _Estimate(used + n_bytes)
