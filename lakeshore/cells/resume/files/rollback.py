"""Undo the changes of the lost part, and compare the files with those of the snapshot."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from blake3 import blake3

from lakeshore.base import posix
from lakeshore.cells.resume.files.paths import Version, shown, version_of
from lakeshore.cells.resume.files.remains import Remains
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.files.undo_log import (
    ANY_SIZE,
    MOST_FILES,
    Change,
    is_as_left,
    is_half_replaced,
    lift_limit,
    read_limit,
)
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.job_files.patches import n_other_names

_LINE_BYTES: Final = 4096
_SCRATCH: Final = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 - nothing is created there
_END_BYTES: Final = 64 * 1024


class Output(NamedTuple):
    """A file or directory that the job had written when a snapshot was taken."""

    size_bytes: int
    modified_ns: int
    is_appended: bool


class Rollback:
    """Returns the files to their state at a snapshot, and adds what it cannot undo to `remains`."""

    def __init__(self, remains: Remains, aside: SetAside, *, shares_files: bool = False) -> None:
        self._shares_files = shares_files
        self._aside = aside
        self._remains = remains
        self.exposed: set[str] = set()  # what a program or a database has changed
        self._changed: set[str] = set()
        self.shared: set[str] = set()
        self.replaced: set[str] = set()
        self._half_replaced: set[str] = set()
        self._is_incomplete = False

    def undo(self, changes: Iterable[Change]) -> None:
        """Undo the changes that were recorded after the snapshot."""
        by_path = defaultdict[str, list[Change]](list)
        for change in changes:
            if change.kind == "overflow":
                self._is_incomplete = True
            else:
                by_path[change.path].append(change)
        for path in sorted(by_path):  # a directory before its files
            self._changed.add(path)
            try:
                self._undo_file(by_path[path])
            except OSError:
                self._remains.spoiled.add(path)

    def _undo_file(self, changes: list[Change]) -> None:
        first = changes[0]
        path = first.path
        now = version_of(path)
        is_written = any(change.kind in ("extended", "replaced") for change in changes)
        if self._shares_files and is_written and not is_as_left(changes):
            if now != version_before(first):
                self.shared.add(path)
            if is_half_replaced(changes):
                self._half_replaced.add(path)
            return
        if first.kind == "created":
            if now is None:
                return
            self._remains.leftovers.add(path)
        limit = read_limit(first)
        size_bytes = 0 if now is None else now.size_bytes
        is_only_ours = limit == ANY_SIZE or (limit is not None and size_bytes <= limit)
        if is_only_ours:  # this attempt may be killed too, after it has restored a larger version
            lift_limit(first)
        for change in reversed(changes):
            is_unchanged = version_of(path) == version_before(change)
            if change.kind == "removed folder":
                Path(path).mkdir(parents=True, exist_ok=True)
            elif change.kind == "exposed" and not is_unchanged:
                self.exposed.add(path)
            elif change.kind == "extended" and not is_unchanged:
                self._shorten(change, is_only_ours=is_only_ours, is_new=first.kind == "created")
            elif change.kind == "replaced":
                has_backup = version_of(change.backup) == version_before(change)
                if has_backup and is_only_ours:
                    put_back(change, self._aside)
                elif has_backup and not is_unchanged:
                    self.shared.add(path)
                    return
                elif not is_unchanged:
                    self._remains.spoiled.add(path)
                    return

    def _shorten(self, change: Change, *, is_only_ours: bool, is_new: bool) -> None:
        path = change.path
        now = version_of(path)
        if now is None or now.size_bytes < change.size_bytes:
            if not is_new:
                raise CannotResume(f"{shown([path])} is missing, or shorter than it was at the snapshot")
            return
        if now.size_bytes == change.size_bytes:
            return
        if not is_only_ours:
            self.shared.add(path)
            return
        if is_new and change.size_bytes == 0:
            with Path(path).open("rb") as file:
                lines = [file.readline(_LINE_BYTES).decode("latin-1") for _ in range(2)]
            self._remains.first_lines[path] = lines
        self._aside.truncate(path, change.size_bytes)
        if not is_new:
            os.utime(path, ns=(change.modified_ns, change.modified_ns))

    def find_replaced(self, outputs: Mapping[str, Output], samples: Mapping[str, str]) -> None:
        """Find the files that no longer begin with what a call had written. `samples` is from `sample_of`."""
        for path, sample in samples.items():
            output = outputs[path]
            now = version_of(path)
            is_own_change = path in self._half_replaced or path in self.exposed
            if now is None or now.modified_ns <= output.modified_ns or is_own_change:
                continue
            if sample_of(path, output.size_bytes) != sample:
                self.replaced.add(path)
                self.shared.discard(path)
                self._remains.replaced[path] = now

    def check(self, outputs: Mapping[str, Output]) -> None:
        """Compare the files that the job had written with their versions at the snapshot.

        Raises
        ------
        CannotResume
            If one is missing or has lost data, as on another machine or after a crash of this one.
        """
        remains = self._remains
        explained = (remains.spoiled, self.exposed, self.shared, self.replaced)
        lost = []
        for path, output in outputs.items():
            now = version_of(path)
            is_explained = any(path in each for each in explained)
            if is_explained or now == Version(output.size_bytes, output.modified_ns):
                continue
            if now is None and _is_scratch(path):
                remains.absent.add(path)
            elif now is None or _has_lost_data(now, output):
                lost.append(path)
            elif self._shares_files and path not in self._changed:
                continue  # another job has added to it, or written the same data, as without the crash
            elif not output.is_appended:
                remains.spoiled.add(path)
            elif now.size_bytes > output.size_bytes and path not in self._changed:
                self.shared.add(path)
        if lost:
            raise CannotResume(f"it had written {shown(lost)}, which is now missing or incomplete")

    def notes(self) -> list[str]:
        """Return the warnings about the changes that were not undone."""
        notes = []
        if self.shared:
            notes.append(
                f"another process may have written to {shown(self.shared)}, so what the cell wrote there "
                "after its snapshot was kept, and may appear twice"
            )
        if self.replaced:
            notes.append(
                f"{shown(self.replaced)} was replaced after the cell's snapshot, possibly by another job, so "
                "what the cell had written there may be gone. Give each job its own path, or use run.write"
            )
        if self._is_incomplete:
            notes.append(
                f"the cell had changed more than {MOST_FILES} files after its snapshot, and only the first "
                f"{MOST_FILES} were restored"
            )
        return notes


def version_before(change: Change) -> Version:
    """Return the version that a file had before a change."""
    return Version(change.size_bytes, change.modified_ns)


def _has_lost_data(now: Version, output: Output) -> bool:
    """Return whether a file is shorter, and not because it has been written anew."""
    is_rewritten = now.modified_ns > output.modified_ns and not output.is_appended
    return now.size_bytes < output.size_bytes and not is_rewritten


def _is_scratch(path: str) -> bool:
    """Return whether a file is in a directory where libraries keep caches, which each machine has anew."""
    if Path(path).is_relative_to(os.path.realpath(os.curdir)):
        return False
    folders = (tempfile.gettempdir(), *_SCRATCH)
    return any(Path(path).is_relative_to(os.path.realpath(folder)) for folder in folders)


def put_back(change: Change, aside: SetAside) -> None:
    """Copy a backup to its place. A hard link would not do, as a renamed file has its new name too."""
    path = Path(change.path)
    backup = change.backup
    if os.path.lexists(path) and os.path.samestat(path.lstat(), backup.lstat()):  # it was not removed
        return
    if version_of(path) != version_before(change):
        aside.copy(change.path)
    if _is_own_file(path) and not backup.is_symlink():
        # The notebook and the cell's inputs may have the file open or mapped, so it keeps its identity.
        with backup.open("rb") as source, path.open("r+b") as target:
            shutil.copyfileobj(source, target)
            target.truncate()
        shutil.copystat(backup, path)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    shutil.copy2(backup, path, follow_symlinks=False)


def _is_own_file(path: Path) -> bool:
    """Return whether a file can be overwritten. After a rename, its data may be the backup of another."""
    return path.is_file() and not (path.is_symlink() or n_other_names(str(path))) and os.access(path, os.W_OK)


def sample_of(path: str, size_bytes: int) -> str | None:
    """Return a digest of both ends of a file's first `size_bytes`, or None if the file cannot be read."""
    n_bytes = min(size_bytes, _END_BYTES)
    try:
        with posix.opened(path, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
            start = os.pread(descriptor, n_bytes, 0)
            end = os.pread(descriptor, n_bytes, size_bytes - n_bytes)
    except OSError:
        return None
    return blake3(start + end).hexdigest(16)
