"""The versions that records refer to, and the copies of those that another job may replace."""

from __future__ import annotations

import contextlib
import filecmp
from collections import defaultdict
from collections.abc import Iterable, Set
from pathlib import Path

from lakeshore.base import copying, posix
from lakeshore.outputs.entries import Entry


class Versions:
    """The set of needed ids, in a file for each pair of first digits, and a directory of copies by id."""

    def __init__(self, needed: Path, kept: Path) -> None:
        self._needed = needed
        self.kept = kept

    def needed_among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the ids that a record refers to."""
        needed: set[str] = set()
        for digits, group in _grouped(ids).items():
            with contextlib.suppress(FileNotFoundError):
                needed |= group.intersection((self._needed / digits).read_text("latin-1").split())
        return needed

    def need(self, ids: Set[str]) -> None:
        """Add ids to the set."""
        self._needed.mkdir(exist_ok=True)
        for digits, group in _grouped(ids - self.needed_among(ids)).items():
            with (self._needed / digits).open("ab") as file:
                file.write(_lines(group))

    def need_only(self, ids: Set[str]) -> None:
        """Remove all other ids from the set, and delete their copies."""
        for copy in self.kept.glob("*"):
            if copy.name not in ids:
                copy.unlink()
        groups = _grouped(self.needed_among(ids))
        for path in self._needed.glob("??"):
            if path.name in groups:
                posix.write_atomically(path, _lines(groups[path.name]))
            else:
                path.unlink()

    def copy_of(self, entry: Entry) -> Path | None:
        """Return the intact copy of a file's version, if there is one."""
        path = self.kept / entry.id
        return path if entry.is_at(path) else None

    def keep(self, root: Path, entries: Iterable[Entry]) -> None:
        """Copy the needed files among `entries`. The next writer would truncate a hard link."""
        files = {entry.id: entry for entry in entries if entry.kind == "file"}
        for id in self.needed_among(files):
            if self.copy_of(files[id]) is None:
                copying.put((root / files[id].name).resolve(), self.kept / id)

    def differs_from_copy(self, entry: Entry, path: Path, *, was_found: bool) -> bool:
        """Return whether a file has the id of a kept version, but another content.

        That happens within one tick of the file system's clock, and if a job copies files with their times.
        """
        copy = self.kept / entry.id
        try:
            copied_ns = copy.stat().st_ctime_ns
        except FileNotFoundError:
            return False
        if (was_found and path.stat().st_ctime_ns < copied_ns) or path.samefile(copy):
            return False
        filecmp.clear_cache()  # it trusts sizes and times
        return not filecmp.cmp(path, copy, shallow=False)


def _grouped(ids: Iterable[str]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for id in ids:
        groups[id[:2]].add(id)
    return groups


def _lines(ids: Iterable[str]) -> bytes:
    return "".join(f"\n{id}" for id in ids).encode()
