"""The versions that records refer to, and the copies of those that another job may replace."""

from __future__ import annotations

import filecmp
from collections.abc import Iterable, Set
from pathlib import Path

from lakeshore.base import copying
from lakeshore.outputs.entries import Entry
from lakeshore.outputs.id_sets import IdSet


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
