"""Find the files that a job wrote by comparing its directory before and after, and store them."""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore.operations.stored import Written, key_of
from lakeshore.shipping.named_paths import is_hidden
from lakeshore.shipping.shipment import content_name

STORED_FILES: Final = 200
STORED_BYTES: Final = 1024 * 1024 * 1024
"""The limits for the files that are stored with one job. Other files remain only in its directory."""
_MOST_ENTRIES: Final = 20_000
_MOST_PER_FOLDER: Final = 5000


class Snapshot:
    """The files in a directory before a job starts. Libraries that write in C raise no audit event."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._at = folder, time.time()
        self._files, self._complete = _scan(folder)

    def has(self, path: str) -> bool:
        """Return whether a file existed before the job started."""
        return path in self._files

    def changed(self, others: Iterable[str]) -> dict[str, os.stat_result]:
        """Return the files that are new or modified, in the directory and among the `others`."""
        files = _scan(self._folder)[0]
        for path in set(others) - files.keys():
            with contextlib.suppress(OSError):
                if stat.S_ISREG((found := os.lstat(path)).st_mode):
                    files[path] = found
        return {path: found for path, found in files.items() if self._is_changed(path, found)}

    def _is_changed(self, path: str, now: os.stat_result) -> bool:
        if (before := self._files.get(path)) is not None:
            return (before.st_size, before.st_mtime_ns) != (now.st_size, now.st_mtime_ns)
        for parent in map(str, Path(path).parents):
            if parent in self._complete:
                if self._complete[parent]:
                    return True
                break
        return now.st_ctime >= self._at - 0.02  # file times lag behind the clock by up to a tick


def _scan(folder: Path) -> tuple[dict[str, os.stat_result], dict[str, bool]]:
    """Return the files nearest to the top, and for each directory found, whether all of it was listed."""
    files, complete = dict[str, os.stat_result](), {str(folder): False}
    waiting = deque(complete)
    while waiting and len(files) + len(complete) < _MOST_ENTRIES:
        here = waiting.popleft()
        with contextlib.suppress(OSError), os.scandir(here) as listing:
            entries = list(islice(listing, _MOST_PER_FOLDER))
            complete[here] = len(entries) < _MOST_PER_FOLDER
            for entry in entries:
                with contextlib.suppress(OSError):  # it has just been removed
                    if is_hidden(entry.name) or not entry.is_file(follow_symlinks=False):
                        complete[entry.path] = False
                        if not is_hidden(entry.name) and entry.is_dir(follow_symlinks=False):
                            waiting.append(entry.path)
                    else:
                        files[entry.path] = entry.stat()
    return files, complete


def store_all(
    folder: Path, files: dict[str, os.stat_result], store: Callable[[Path, str], bool]
) -> list[Written]:
    """Store files up to the limits. Those nearest to the top come first, as a data set has subdirectories."""
    names = {os.path.relpath(path, folder): found for path, found in files.items()}
    written, room, n_stored = [], STORED_BYTES, 0
    for name in sorted(names, key=lambda name: (name.count("/"), names[name].st_size, name)):
        found, content = names[name], None
        if is_hidden(name) or not name.isprintable():
            continue
        if n_stored < STORED_FILES and found.st_size <= room and store(folder / name, key_of(name)):
            content, room, n_stored = content_name(folder / name), room - found.st_size, n_stored + 1
        written.append(Written(name, found.st_size, found.st_mtime_ns, content))
    return written
