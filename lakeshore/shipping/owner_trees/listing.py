"""List the files with which a job starts, and keep these versions for it."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections import deque
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.shipping.own_folders.baseline import COPIED_BYTES, Baseline, Entry, is_users_name
from lakeshore.shipping.own_folders.layout import discard, write_data

_MOST_INSIDE: Final = 20_000
_MOST_OUTSIDE: Final = 1000
"""The most entries below one directory of the job's project, and below all other directories together."""
_PER_FILE_BYTES: Final = 64 * 1024
"""Each copy also counts as this size, which limits their number."""


def folders_of(names: Iterable[str]) -> set[str]:
    """Return the directories above some paths."""
    folders: set[str] = set()
    for name in names:
        folder = name.rpartition("/")[0]
        while folder and folder not in folders:
            folders.add(folder)
            folder = folder.rpartition("/")[0]
    return folders


class Listing:
    """Lists the owner's `projects`, or their version in the tree `source`.

    Parameters
    ----------
    needed : container of str
        The directories that are listed whatever their size.
    top : str
        The top of the job's project.
    """

    def __init__(self, projects: Path, source: Path, needed: Container[str], top: str) -> None:
        self._projects = projects
        self._source = source
        self._needed = needed
        self._inside = f"{top}/"

    def entries(self) -> dict[str, Entry]:
        """Return the entries by their names, each after its directory."""
        entries: dict[str, Entry] = {}
        outside = []
        waiting = deque([""])
        while waiting:
            for name, entry in self._level(waiting.popleft(), None).items():
                entries[name] = entry
                if entry.kind != "folder":
                    continue
                if name in self._needed:
                    waiting.append(f"{name}/")
                elif name.startswith(self._inside):
                    entries |= self._below(name, _MOST_INSIDE)
                else:
                    outside.append(name)
        room = _MOST_OUTSIDE
        for name in reversed(outside):  # the nearest come first
            found = self._below(name, max(room, 0))
            entries |= found
            room -= len(found)
        return entries

    def _below(self, top: str, most: int) -> dict[str, Entry]:
        """Return what a directory contains. If that is too much, all jobs share its subdirectories."""
        first = self._level(f"{top}/", most + 1)
        if len(first) > most:
            return {top: self._large(top)}
        found = dict(first)
        waiting = deque(name for name, entry in first.items() if entry.kind == "folder")
        subfolders = list(waiting)
        while waiting:
            level = self._level(f"{waiting.popleft()}/", most + 1)
            found |= level
            if len(found) > most:
                return first | {name: self._large(name) for name in subfolders}
            waiting += (name for name, entry in level.items() if entry.kind == "folder")
        return found

    def _large(self, name: str) -> Entry:
        return Entry("large", source=f"{self._source}/{name}")

    def _level(self, prefix: str, most: int | None) -> dict[str, Entry]:
        found = {}
        with contextlib.suppress(OSError), os.scandir(f"{self._source}/{prefix}") as listing:
            for each in islice((each for each in listing if is_users_name(each.name)), most):
                with contextlib.suppress(FileNotFoundError):  # it has just been removed
                    name = prefix + each.name
                    entry = Entry.of(each.path)
                    is_shared = entry.kind == "symlink" and entry.source == f"{self._projects}/{name}"
                    found[name] = entry._replace(kind="shared") if is_shared else entry
        return found


def keep(entries: Mapping[str, Entry], path: Path) -> Baseline:
    """Replace the baseline at a path. Unlike that of a sweep, it never refers to the present files."""
    draft = path.with_suffix(".new")
    discard(draft)
    draft.mkdir(parents=True)
    kept = dict(entries)
    names = [name for name, entry in entries.items() if entry.is_file]
    # Small files near the top are written most often.
    names.sort(key=lambda name: (name.count("/"), entries[name].size_bytes))
    room_bytes = COPIED_BYTES
    can_clone = True
    for number, name in enumerate(names):
        source = entries[name].source
        target = f"{draft}/{number:x}"
        entry = entries[name]._replace(kind="link", source=f"{number:x}")
        try:
            can_clone = can_clone and copying.clone(source, target)
            if can_clone:
                entry = entry._replace(kind="clone")
            elif entry.size_bytes + _PER_FILE_BYTES <= room_bytes and os.access(source, os.R_OK):
                shutil.copy2(source, target)
                entry = Entry.of(target)._replace(kind="copy", source=entry.source)
                room_bytes -= entry.size_bytes + _PER_FILE_BYTES
            elif not copying.link(source, target):
                copying.detach(Path(target))
            kept[name] = entry
        except FileNotFoundError:  # it has just been removed
            del kept[name]
    write_data(draft / "index", kept)
    discard(path)
    draft.rename(path)
    return Baseline(path, kept)


def with_full_sources(baseline: Baseline, names: Iterable[str]) -> dict[str, Entry]:
    """Return some entries of a baseline in a form that is valid outside it."""
    entries = {name: baseline.entries[name] for name in names if name in baseline.entries}
    return {
        name: entry._replace(source=baseline.source_of(entry)) if entry.is_file else entry
        for name, entry in entries.items()
    }
