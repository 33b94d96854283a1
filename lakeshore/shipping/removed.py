"""The copies of files that were deleted on a host must not fill this disk. Measure and prune them."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

_OUTPUT_BYTES: Final = 1024**3
_OUTPUT_FILES: Final = 5000


def bytes_in(folder: Path) -> int:
    """Return the size of all files below a directory."""
    return sum(found.st_size for found in _files_in(folder).values())


def _files_in(folder: Path) -> dict[Path, os.stat_result]:
    """Return the status of each file below a directory, which another process may be pruning."""
    files = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                files[Path(parent, name)] = Path(parent, name).lstat()
    return files


def prune_outputs(folder: Path) -> None:
    """Delete the files that were moved to a directory first, until it is within the limits."""
    files = _files_in(folder)
    n_bytes = 0
    for n, path in enumerate(sorted(files, key=lambda path: -files[path].st_ctime_ns)):
        n_bytes += files[path].st_size
        if n_bytes > _OUTPUT_BYTES or n >= _OUTPUT_FILES:
            with contextlib.suppress(OSError):
                path.unlink()
                for parent in path.relative_to(folder).parents[:-1]:
                    (folder / parent).rmdir()
