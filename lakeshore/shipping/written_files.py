"""Find what a job changed by comparing its directory before and after, and store the files that it wrote."""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.file_names import is_usable_path
from lakeshore.base.file_version import FileVersion
from lakeshore.operations.stored import WorkspaceReport, Written, key_of
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.manifest import MODEST_FILES, MOST_BYTES, content_name
from lakeshore.shipping.spellings import has_spelling_link, is_spelling_link, remove_spelling_links

STORED_FILES: Final = 200
STORED_BYTES: Final = 1024 * 1024 * 1024
"""The limits for the files that are stored with one job. Other files remain only in its directory."""
_MOST_ENTRIES: Final = 20_000
_MOST_PER_FOLDER: Final = 5000
"""The limits for what existed before a job. Anything that the job has added is always listed."""
_TICK_SECONDS: Final = 0.02
"""How far file times may lag behind the clock."""
_CLUTTER: Final = (".lakeshore", ".changed-", ".nfs", ".DS_Store")


def is_reported(name: str) -> bool:
    """Return whether a file counts as a job's work. A hidden one may, since Zarr keeps its metadata so."""
    folder, _, last = name.rpartition("/")
    return is_usable_path(name) and not is_hidden(folder) and not last.startswith(_CLUTTER)


def is_returnable(name: str) -> bool:
    """Return whether a name that comes from a host is one that it may report."""
    if name != posixpath.normpath(name) or name.startswith("/") or posixpath.basename(name) in (".", ".."):
        return False
    if os.name == "nt" and ("\\" in name or ":" in name):
        return False
    return is_reported(name) and not (name.startswith("../") and is_hidden(name))


class _Scan(NamedTuple):
    """The files nearest to the top of a directory, its subdirectories, and those that were fully read."""

    files: dict[str, os.stat_result]
    folders: set[str]
    listed: set[str]


class Snapshot:
    """The files in a directory before a job starts. Libraries that write in C raise no audit event."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.at = time.time()
        self._before = scan_folder(folder)
        self._after = self._before

    def has(self, path: str) -> bool:
        """Return whether a file existed before the job started."""
        return path in self._before.files

    def had(self, path: str, version: str) -> bool:
        """Return whether a path had the size and time of the file `version` before the job started."""
        before, now = self._before.files.get(path), Path(version).stat()
        return before is not None and FileVersion.of(before).portable == FileVersion.of(now).portable

    def changed(self, others: Iterable[str], known: Set[str] = frozenset()) -> dict[str, os.stat_result]:
        """Return the new or modified files in the directory and among the `others`, and those in `known`."""
        self._after = scan_folder(self.folder, since=self.at)
        files = self._after.files
        for path in {*others, *known, *self._before.files} - files.keys():
            with contextlib.suppress(OSError):
                found = Path(path).stat()
                if stat.S_ISREG(found.st_mode):
                    files[path] = found
        return {
            path: found
            for path, found in files.items()
            if (path in known or self._is_changed(path, found)) and not has_spelling_link(path)
        }

    def report(
        self,
        written: dict[str, os.stat_result],
        sent: Mapping[str, str],
        store: Callable[[Path, str], bool],
        *,
        is_only_way: bool = False,
        sources: Mapping[str, str] = {},
    ) -> WorkspaceReport:
        """Store the files that `changed` has found, and return the report of all that the job has changed.

        Parameters
        ----------
        sent : mapping
            The content name of each file that was sent with the job.
        """
        files = store_all(self.folder, written, store, is_only_way=is_only_way, sources=sources)
        existed = {*self._before.files, *self._before.folders}
        existed.update(os.path.normpath(self.folder / name) for name in sent)
        gone = {path for path in existed - self._after.files.keys() if not os.path.lexists(path)}
        removed = self._names(gone - written.keys())
        touched = {*removed, *(file.name for file in files)}
        return WorkspaceReport(
            written=list(map(list, files)),
            removed=removed,
            created=self._names(filter(self._was_absent, self._after.folders - existed)),
            sent={name: content for name, content in sent.items() if name in touched},
        )

    def _names(self, paths: Iterable[str]) -> list[str]:
        names = (os.path.relpath(path, self.folder) for path in paths)
        return sorted(filter(is_reported, names))

    def _is_changed(self, path: str, now: os.stat_result) -> bool:
        before = self._before.files.get(path)
        if before is not None:
            return FileVersion.of(before).ignoring_status() != FileVersion.of(now).ignoring_status()
        return self._was_absent(path) or _is_recent(now, self.at)

    def _was_absent(self, path: str) -> bool:
        """Return whether the first scan would have found a path. The nearest directory it saw decides."""
        for parent in map(str, Path(path).parents):
            if parent in self._before.folders:
                return parent in self._before.listed
        return False


def changed_since(folder: Path, since: float) -> list[Written]:
    """Return the files that were modified since a time, for a job that was killed before it could report."""
    # The copies of sent files have older modification times.
    files = {
        path: found for path, found in scan_folder(folder, since).files.items() if found.st_mtime >= since
    }
    return store_all(folder, files, lambda path, key: False)


def _is_recent(found: os.stat_result, since: float) -> bool:
    return found.st_ctime >= since - _TICK_SECONDS


def scan_folder(folder: Path, since: float = float("inf")) -> _Scan:
    """List a directory up to the limits, and all of each subdirectory that has changed `since` a time.

    Spelling links are left out. One that leads nowhere is removed, since ``mkdir`` would fail there.
    """
    scan = _Scan(files={}, folders={str(folder)}, listed=set())
    waiting = deque([str(folder)])
    while waiting:
        here = waiting.popleft()
        most: int | None = _MOST_PER_FOLDER
        try:
            if _is_recent(Path(here).stat(), since):
                most = None
            elif len(scan.files) + len(scan.folders) >= _MOST_ENTRIES:
                continue
            with os.scandir(here) as listing:
                entries = list(islice(listing, most))
        except OSError:
            continue
        if len(entries) != most:
            scan.listed.add(here)
        for entry in entries:
            with contextlib.suppress(OSError):  # it has just been removed
                if entry.is_symlink() and is_spelling_link(entry.path):
                    remove_spelling_links([] if entry.is_file() or entry.is_dir() else [entry.path])
                elif entry.is_file():
                    scan.files[entry.path] = entry.stat()
                elif entry.is_dir() and not is_hidden(entry.name):
                    scan.folders.add(entry.path)
                    if not entry.is_symlink():
                        waiting.append(entry.path)
    return scan


def store_all(
    folder: Path,
    files: dict[str, os.stat_result],
    store: Callable[[Path, str], bool],
    *,
    is_only_way: bool = False,
    sources: Mapping[str, str] = {},
) -> list[Written]:
    """Store files up to the limits. Those nearest to the top come first, as a data set has subdirectories.

    The limits are higher if a stored copy `is_only_way` for the user to get a file. `sources` has the files
    whose content is at another path.
    """
    names = {os.path.relpath(path, folder): found for path, found in files.items()}
    written = []
    room_bytes = MOST_BYTES if is_only_way else STORED_BYTES
    most_files = MODEST_FILES if is_only_way else STORED_FILES
    n_stored = 0
    for name in sorted(names, key=lambda name: (name.count("/"), names[name].st_size, name)):
        if not is_reported(name):
            continue
        found = names[name]
        content = None
        fits = n_stored < most_files and found.st_size <= room_bytes
        may_be_secret = is_hidden(name) or (folder / name).is_symlink()
        source = Path(sources.get(os.path.normpath(folder / name), folder / name))
        if fits and not may_be_secret and store(source, key_of(name)):
            content = content_name(source)
            room_bytes -= found.st_size
            n_stored += 1
        written.append(Written(name, *FileVersion.of(found).portable, content))
    return written
