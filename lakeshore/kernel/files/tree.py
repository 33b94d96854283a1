"""`Tree`: the entries on this machine that a kernel knows of, and which of them have changed."""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections import deque
from collections.abc import Iterable
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from lakeshore.base.file_names import is_usable_path
from lakeshore.shipping.chunks import version_of
from lakeshore.shipping.hidden import CLUTTER, INCLUDE_FILE, HiddenFiles, is_hidden
from lakeshore.shipping.kernel_copies import FOLDER
from lakeshore.shipping.kernel_guard import is_within
from lakeshore.shipping.named_paths import leads_upward
from lakeshore.shipping.project import is_of_tool
from lakeshore.shipping.returned import ABSENT, state_of
from lakeshore.shipping.written_files import is_reported
from lakeshore.tracking import inotify

_MOST_POLLED: Final = 50
_MOST_POLLED_WITHOUT_EVENTS: Final = 3000
"""How many files, and how many directories, are checked before each cell. `sweep` checks the others."""


def parent_of(name: str) -> str:
    """Return the directory that contains an entry."""
    return posixpath.normpath(f"{name}/..")


class Tree:
    """The listed directories, and single entries of other ones.

    Attributes
    ----------
    versions : dict
        The version of each entry.
    listed : dict
        The `state_of` each listed directory.
    withheld : set of str
        The hidden and excluded entries, which count as absent.
    unusable : set of str
        The entries that listings have left out because of their names.
    changed, newly_listed : set of str
        What the host has not been told yet.
    has_all_events : bool
        Whether the system reports the changes in all listed directories.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.hidden = HiddenFiles(folder, excludes_any=True)
        self.versions: dict[str, str] = {}
        self.listed: dict[str, str] = {}
        self.withheld: set[str] = set()
        self.unusable: set[str] = set()
        self.changed: set[str] = set()
        self.newly_listed: set[str] = set()
        self._rules = version_of(folder / INCLUDE_FILE)
        self._events = inotify.of_process()
        self.has_all_events = self._events is not None
        self._polled: list[str] = []
        self._suspects = deque[str]()

    def name_of(self, path: str | Path) -> str:
        """Return the one name of an entry, which for ``../project/a`` is ``a``."""
        return os.path.relpath(self.folder / path, self.folder)

    def is_above(self, name: str) -> bool:
        """Return whether a directory is the notebook's, or contains it."""
        return self.folder.is_relative_to(os.path.realpath(self.folder / name))

    def look(self, name: str) -> str:
        """Track an entry, and return its present version."""
        path = f"{self.folder}/{name}"
        version = version_of(path)
        is_plain = parent_of(name) in self.listed and not (is_hidden(name) or os.path.islink(path))  # noqa: PTH114 - faster
        if version and (self.hidden.excludes(name) if is_plain else self.hidden.withholds(name)):
            version = ABSENT
            if is_reported(name) and posixpath.basename(name) not in CLUTTER:
                self.withheld.add(name)
        else:
            self.withheld.discard(name)
        before = self.versions.get(name, ABSENT if parent_of(name) in self.listed else None)
        if version != before:
            self.versions[name] = version
            self.changed.add(name)
        if before == FOLDER and version != FOLDER:
            for inner in [each for each in self.versions if is_within(each, name)]:
                self.versions[inner] = version if inner == name else ABSENT
                self.listed.pop(inner, None)
                self.newly_listed.discard(inner)
        return version

    def mark(self, name: str) -> str:
        """`reach` an entry, and have the host told about it even if it has not changed."""
        self.versions[name] = self.reach(name)
        self.changed.add(name)
        return self.versions[name]

    def reach(self, name: str) -> str:
        """List the directories on the way to an entry, except those above the notebook's, and `look`."""
        parent = parent_of(name)
        if parent.strip("./") and parent not in self.listed and self.reach(parent) == FOLDER:
            self.list(parent)
        return self.look(name)

    def entries(self, name: str, most: int | None = None) -> Iterable[str]:
        """Return the names in a directory."""
        prefix = "" if name == "." else f"{name}/"
        with contextlib.suppress(OSError), os.scandir(self.folder / name) as entries:
            names = [prefix + each.name for each in islice(entries, most)]
            self.unusable.update(filterfalse(is_usable_path, names))
            names = [each for each in names if is_usable_path(each)]
            return map(self.name_of, names) if name.endswith("..") else names
        return []

    def list(self, name: str) -> None:
        """Track all entries of a directory."""
        if self._events is not None and not self._events.watch(f"{self.folder}/{name}", inotify.CHANGES):
            self.has_all_events = False
        is_new = name not in self.listed
        self.listed[name] = state_of(f"{self.folder}/{name}/")
        if is_new:
            self.newly_listed.add(name)
            self.changed.add(name)
        entries = set(self.entries(name))
        if not is_new:
            entries.update(each for each in self.versions if (each.rpartition("/")[0] or ".") == name)
        for entry in entries:
            self.look(entry)

    def explore(self, tops: Iterable[str], room: int) -> None:
        """List these directories and those below them, nearest first, up to a number of entries."""
        waiting = deque(sorted(tops))
        while waiting and room > 0:
            name = waiting.popleft()
            path = self.folder / name
            entries = sorted(self.entries(name, None if name in self.listed else room + 1))
            if name not in self.listed:
                if len(entries) > room or leads_upward(path) or is_of_tool(path):
                    continue
                room -= len(entries)
                self.list(name)
            waiting += [entry for entry in entries if self.versions.get(entry) == FOLDER]

    def poll(self, sent: set[str]) -> None:
        """Choose the entries that `update` checks first, since some file systems report no events."""

        def rank(name: str) -> tuple[bool, bool, bool, int]:
            is_watched = not name.startswith("../") or name.rpartition("/")[0] in self.listed
            return is_watched, not name.endswith(".py"), name not in sent, name.count("/")

        self._polled = sorted(self.versions.keys() - self.listed.keys(), key=rank)

    def _differing(self, names: Iterable[str], folders: Iterable[str]) -> set[str]:
        top = str(self.folder)
        differing = {name for name in names if version_of(f"{top}/{name}") != self.versions.get(name)}
        return differing.union(
            name for name in folders if state_of(f"{top}/{name}/") != self.listed.get(name)
        )

    def sweep(self) -> None:
        """Check every entry for the next `update`. This may run beside the other methods."""
        self._suspects += self._differing(self.versions.copy(), self.listed.copy()) - set(
            self._suspects.copy()
        )

    def update(self) -> set[str]:
        """Find what has changed. Return the changes that only `sweep` has found, and so perhaps too late."""
        most = _MOST_POLLED if self.has_all_events else _MOST_POLLED_WITHOUT_EVENTS
        suspects = self._differing(self._polled[:most], islice(self.listed, most))
        swept = {self._suspects.pop() for _ in range(len(self._suspects))} - suspects
        suspects |= swept
        paths = {event.path for event in self._events.events()} if self._events else set()
        names = {name for name in map(self.name_of, paths - {""}) if parent_of(name) in self.listed}
        for parent in set(map(parent_of, names)):  # its events are complete, so it need not be listed again
            suspects.discard(parent)
            self.listed[parent] = state_of(f"{self.folder}/{parent}/")
        late = self._differing(swept - names, ())
        suspects |= names
        # A directory may have been replaced with another one.
        replaced = tuple(f"{name}/" for name in names if name in self.listed)
        suspects.update(name for name in (self.listed if replaced else ()) if name.startswith(replaced))
        rules = version_of(self.folder / INCLUDE_FILE)
        if rules != self._rules or "" in paths:  # the latter means that events were lost
            self._rules = rules
            self.hidden = HiddenFiles(self.folder, excludes_any=True)
            suspects.update(self.versions, self.withheld)
        for name in sorted(suspects):
            if self.look(name) == FOLDER and name in self.listed:
                self.list(name)
        return late
