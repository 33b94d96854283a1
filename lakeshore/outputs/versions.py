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
    """The versions of one root.

    Attributes
    ----------
    needed : IdSet
        Those that a record refers to.
    created : IdSet
        Those that only jobs have written. ``prune --files`` deletes no others.
    kept : Path
        The directory of the copies, which are named by their ids.
    """

    def __init__(self, folder: Path) -> None:
        self.needed = IdSet(folder / "needed")
        self.created = IdSet(folder / "created")
        self.kept = folder / "kept"

    def need_only(self, ids: Set[str]) -> None:
        """Delete the copies of all other versions."""
        for copy in self.kept.glob("*"):
            if copy.name not in ids:
                copy.unlink()
        self.needed.retain(ids)

    def of_user(self, entries: Iterable[Entry]) -> list[str]:
        """Return the names of the entries that are not `created`."""
        ids = {entry.name: entry.id for entry in entries}
        created = self.created.among(ids.values())
        return [name for name, id in ids.items() if id not in created]

    def copy_of(self, entry: Entry) -> Path | None:
        """Return the intact copy of a file's version, if there is one."""
        path = self.kept / entry.id
        return path if entry.is_at(path) else None

    def keep(self, root: Path, entries: Iterable[Entry]) -> None:
        """Copy the needed files among `entries`. The next writer would truncate a hard link."""
        files = {entry.id: entry for entry in entries if entry.kind == "file"}
        for id in self.needed.among(files):
            if self.copy_of(files[id]) is None:
                path = (root / files[id].name).resolve()
                copying.put(path, self.kept / id)
                # The next writer must not change another key, such as ``best.pt``, that is the same file.
                if path.stat().st_nlink > 1 and self.created.among([id]):
                    copying.put(self.kept / id, path)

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


class IdSet:
    """A directory with a file for each pair of first digits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the ids that are in the set."""
        return {
            id for digits, group in _grouped(ids).items() for id in group.intersection(self._read(digits))
        }

    def add(self, ids: Set[str]) -> None:
        """Add ids."""
        self._folder.mkdir(exist_ok=True)
        for digits, group in _grouped(ids - self.among(ids)).items():
            with (self._folder / digits).open("ab") as file:
                file.write(_lines(group))

    def remove(self, ids: Iterable[str]) -> None:
        """Remove ids."""
        for digits, group in _grouped(self.among(ids)).items():
            if rest := set(self._read(digits)) - group:
                posix.write_atomically(self._folder / digits, _lines(rest))
            else:
                (self._folder / digits).unlink()

    def retain(self, ids: Set[str]) -> None:
        """Remove all other ids."""
        self.remove({id for path in self._folder.glob("??") for id in self._read(path.name)} - ids)

    def _read(self, digits: str) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            return (self._folder / digits).read_text("latin-1").split()
        return []


def _grouped(ids: Iterable[str]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for id in ids:
        groups[id[:2]].add(id)
    return groups


def _lines(ids: Iterable[str]) -> bytes:
    return "".join(f"\n{id}" for id in ids).encode()
