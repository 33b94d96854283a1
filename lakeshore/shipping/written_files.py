"""Find the files that a job wrote by comparing its directory before and after, and store them."""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Iterable, Set
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.operations.stored import Written, key_of
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.manifest import content_name

STORED_FILES: Final = 200
STORED_BYTES: Final = 1024 * 1024 * 1024
"""The limits for the files that are stored with one job. Other files remain only in its directory."""
_MOST_ENTRIES: Final = 20_000
_MOST_PER_FOLDER: Final = 5000
_TICK_SECONDS: Final = 0.02
"""How far file times may lag behind the clock."""


class _Scan(NamedTuple):
    """The files nearest to the top of a directory. Other entries are in `is_listed`, true if fully read."""

    files: dict[str, os.stat_result]
    is_listed: dict[str, bool]


class Snapshot:
    """The files in a directory before a job starts. Libraries that write in C raise no audit event."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._at = time.time()
        self._before = _scan(folder)

    def has(self, path: str) -> bool:
        """Return whether a file existed before the job started."""
        return path in self._before.files

    def changed(self, others: Iterable[str], known: Set[str] = frozenset()) -> dict[str, os.stat_result]:
        """Return the new or modified files in the directory and among the `others`, and those in `known`."""
        files = _scan(self._folder).files
        for path in {*others, *known} - files.keys():
            with contextlib.suppress(OSError):
                found = os.lstat(path)
                if stat.S_ISREG(found.st_mode):
                    files[path] = found
        return {
            path: found for path, found in files.items() if path in known or self._is_changed(path, found)
        }

    def _is_changed(self, path: str, now: os.stat_result) -> bool:
        before = self._before.files.get(path)
        if before is not None:
            return (before.st_size, before.st_mtime_ns) != (now.st_size, now.st_mtime_ns)
        return self._was_absent(path) or now.st_ctime >= self._at - _TICK_SECONDS

    def _was_absent(self, path: str) -> bool:
        """Return whether the first scan would have found a file. The nearest directory it saw decides."""
        for parent in map(str, Path(path).parents):
            if parent in self._before.is_listed:
                return self._before.is_listed[parent]
        return False


def _scan(folder: Path) -> _Scan:
    scan = _Scan(files={}, is_listed={str(folder): False})
    waiting = deque([str(folder)])
    while waiting and len(scan.files) + len(scan.is_listed) < _MOST_ENTRIES:
        here = waiting.popleft()
        try:
            with os.scandir(here) as listing:
                entries = list(islice(listing, _MOST_PER_FOLDER))
        except OSError:
            continue
        scan.is_listed[here] = len(entries) < _MOST_PER_FOLDER
        for entry in entries:
            is_visible = not is_hidden(entry.name)
            with contextlib.suppress(OSError):  # it has just been removed
                if is_visible and entry.is_file(follow_symlinks=False):
                    scan.files[entry.path] = entry.stat()
                    continue
                scan.is_listed[entry.path] = False
                if is_visible and entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)
    return scan


def store_all(
    folder: Path, files: dict[str, os.stat_result], store: Callable[[Path, str], bool]
) -> list[Written]:
    """Store files up to the limits. Those nearest to the top come first, as a data set has subdirectories."""
    names = {os.path.relpath(path, folder): found for path, found in files.items()}
    written = []
    room_bytes = STORED_BYTES
    n_stored = 0
    for name in sorted(names, key=lambda name: (name.count("/"), names[name].st_size, name)):
        if is_hidden(name) or not name.isprintable():
            continue
        found = names[name]
        content = None
        fits = n_stored < STORED_FILES and found.st_size <= room_bytes
        if fits and store(folder / name, key_of(name)):
            content = content_name(folder / name)
            room_bytes -= found.st_size
            n_stored += 1
        written.append(Written(name, found.st_size, found.st_mtime_ns, content))
    return written
