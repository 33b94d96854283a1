"""Measure what jobs and kernels keep in LAKESHORE_HOME besides the store, and name what frees it."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.base.text import size
from lakeshore.planes.space import Space

_PRUNE: Final = "{command} prune --older-than 30d"
_FOLDERS: Final = {
    "job-files": ("versions of files", _PRUNE),
    "records": ("records of code", _PRUNE),
    "post-mortems": ("frames of failed jobs", _PRUNE),
    "sweeps": ("files of sweeps", _PRUNE),
    "backups": ("backups of unfinished cells", _PRUNE),
    "lakeshore-outputs": ("files of run.write", f"{_PRUNE} --files"),
    "owners": ("directories of members", f"{_PRUNE} --files"),
    "kernels": ("saves of kernels", "{command} kernel remove KERNEL"),
    "set-aside": ("undone writes", "rm -r {folder}"),
    "removed": ("files that a host has deleted", "rm -r {folder}"),
}
_MEASURE_SECONDS: Final = 0.5
"""How long one directory is measured. A home on a network may have millions of files."""


class Part(NamedTuple):
    """One kind of data, and the command that frees it. Unless it `is_whole`, it is larger than its size."""

    data: str
    size_bytes: int
    command: str
    is_whole: bool = True

    def cells(self) -> dict[str, str]:
        """Return the text of each of the `COLUMNS`."""
        amount = size(self.size_bytes) if self.is_whole else f"over {size(self.size_bytes)}"
        return dict(zip(COLUMNS, (self.data, amount, self.command), strict=True))


COLUMNS: Final = ("data", "size", "freed by")


def parts_of(space: Space | None, command: str) -> list[Part]:
    """Return the parts of a store and of this machine that take space. `command` starts each command."""
    parts = []
    if space is not None:
        prune = _PRUNE.format(command=command)
        parts.append(Part("jobs and logs", space.size_bytes - space.large_bytes, prune))
        parts.append(Part("large data", space.large_bytes, prune))
    for name, (data, freed_by) in _FOLDERS.items():
        folder = settings.home() / name
        size_bytes, is_whole = _measure(folder)
        parts.append(
            Part(f"{data} ({name}/)", size_bytes, freed_by.format(command=command, folder=folder), is_whole)
        )
    return [part for part in parts if part.size_bytes]


def _measure(folder: Path) -> tuple[int, bool]:
    until = time.monotonic() + _MEASURE_SECONDS
    sizes = {}  # by inode, since versions are hard links
    for path in _files_in(folder):
        with contextlib.suppress(OSError):  # another process has deleted it
            found = path.lstat()
            sizes[found.st_dev, found.st_ino] = found.st_size
        if time.monotonic() > until:
            return sum(sizes.values()), False
    return sum(sizes.values()), True


def _files_in(folder: Path) -> Iterator[Path]:
    """Yield the files below a directory. Only the links near its top lead to our data on another disk."""
    linked = [path for pattern in ("*", "*/*") for path in folder.glob(pattern) if path.is_symlink()]
    for top in (folder, *linked):
        for parent, _, names in os.walk(top):
            yield from (Path(parent, name) for name in names)
