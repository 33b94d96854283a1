"""The modules that jobs have imported from source, which later jobs use for as long as they are current.

Many modules cannot be imported twice in one process: they register a name, or remove a handler. If a job
would have to do that, it asks for another process.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Hashable
from types import ModuleType
from typing import NamedTuple

from lakeshore.analysis.source_scan import is_inert, words_in
from lakeshore.base.file_version import FileVersion
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.record import Bundle, ModuleSource
from lakeshore.functions.project.watch import Contents, Overview, Watch, tables_among


class Imported(NamedTuple):
    """A module, with the version that it was imported from. `stamp` is None if its file had another."""

    module: ModuleType
    version: ModuleSource
    stamp: FileVersion | None


class Kept:
    """The imported modules of consecutive jobs.

    Modules refer to each other, so they are dropped together: either the uninstalled ones, or all.

    Attributes
    ----------
    spent : set of str
        The dropped modules whose top level must not run again in this process.
    path : list of str
        What their imports have added to `sys.path`.
    """

    def __init__(self, spent: set[str]) -> None:
        self.modules: dict[str, Imported] = {}
        self.spent = spent
        self.path: list[str] = []
        self._watches: dict[str, Watch] = {}
        self._tables: dict[str, Contents] = {}
        self._submitted_at: float | None = None
        self._overview = Overview([])
        self._spoiled: set[str] = set()
        self._owner: Hashable = None
        self._tree = ""
        self._checked: object = None
        self._versions: dict[str, ModuleSource] = {}  # those of all bundles so far
        self._imports: set[str] = set()

    def add(self, name: str, imported: Imported) -> None:
        """Keep a module that has just been imported."""
        self.modules[name] = imported
        self._imports |= imported.version.imports(name)
        self._checked = None

    def spoil(self, name: str) -> None:
        """Drop a module at the end of the job, because it has values that are that job's own."""
        self._spoiled.add(name)

    def check(
        self, bundle: Bundle, owner: Hashable, copied: Collection[str], changed: Collection[str]
    ) -> None:
        """Drop what does not suit a job. An equal `owner` means the same submitter with the same files."""
        if owner != self._owner:
            self.drop([name for name, each in self.modules.items() if not each.version.is_editable])
            self._owner = owner
        unsent = self.modules.keys() - bundle.modules.keys()
        self.drop([name for name in unsent if not _has_current_file(self.modules[name])])
        if self._checked != (bundle, copied, changed):
            sent = self.modules.keys() & bundle.modules.keys()
            self.drop(
                [name for name in sent if not _suits(self.modules[name], bundle.modules[name], changed)]
            )
            self.drop(self.modules.keys() & copied)
            # On a thread, a kept module may have the objects of a shared one that has been reloaded since.
            others = (bundle.modules.keys() & self._versions.keys()) - self.modules.keys()
            self.drop(
                self.importing([name for name in others if self._versions[name] != bundle.modules[name]])
            )
            self._versions |= bundle.modules
            self._checked = (bundle, copied, changed)

    def enter(self, tree: str) -> None:
        """Drop all modules if a job's files are in another tree, since they may have absolute paths."""
        if tree != self._tree:
            self.drop(list(self.modules))
            self._tree = tree

    def drop_overwritten(self, submitted_at: float | None) -> None:
        """Drop the modules whose arrays or long containers an earlier job has changed in place."""
        compare = Contents.seem_same if submitted_at == self._submitted_at else Contents.are_same
        self._submitted_at = submitted_at
        self.drop([name for name, tables in self._tables.items() if not compare(tables)])

    def importing(self, names: Collection[str]) -> list[str]:
        """Return the modules that import any of these, and may therefore hold their objects."""
        if self._imports.isdisjoint(names):
            return []
        return [
            name for name, each in self.modules.items() if not each.version.imports(name).isdisjoint(names)
        ]

    def touched(self) -> set[str]:
        """Return the modules that differ from their last `watch`."""
        if self._overview.is_untouched():
            return set()
        return {name for name, watch in self._watches.items() if not watch.is_untouched()}

    def watch(self, *, without: Collection[str] = ()) -> None:
        """Take the present state of the modules for that of their import."""
        for name in (self.touched() | self.modules.keys() - self._watches.keys()).difference(without):
            self._watches[name] = Watch(self.modules[name].module, has_private=False)
            if name not in self._tables and (tables := tables_among(self._watches[name].unwatched)):
                self._tables[name] = Contents(tables)
        self._overview = Overview(self._watches.values())

    def reset(self, assigned: Collection[str], *, keeps_state: bool) -> None:
        """Undo a job's assignments. Unless it `keeps_state`, drop what it has changed otherwise."""
        touched = self.touched() if assigned or not keeps_state else ()
        changed = [name for name in touched if not self._watches[name].undo(assigned)]
        self.drop(self._spoiled.union([] if keeps_state else changed) & self.modules.keys())
        self._spoiled.clear()
        if touched:
            self.watch()

    def hand_over(self) -> None:
        """Leave the modules to Python's exit, which completes the files that their globals have open."""
        for name, imported in self.modules.items():
            sys.modules.setdefault(name, imported.module)
        self.modules = {}
        self._watches = {}
        self._tables = {}
        self._overview = Overview([])

    def drop(self, names: Collection[str]) -> None:
        """Drop some modules, with all that may refer to them."""
        if not names:
            return
        has_editable = any(self.modules[name].version.is_editable for name in names)
        for name, (module, version, _) in list(self.modules.items()):
            if has_editable or not version.is_editable:
                del self.modules[name]
                self._watches.pop(name, None)
                self._tables.pop(name, None)
                if sys.modules.get(name) is module:
                    del sys.modules[name]
                if not is_inert(version.source):
                    self.spent.add(name)
        self._overview = Overview(self._watches.values())
        if not self.modules:
            self.path = []
            self._imports = set()


def _has_current_file(imported: Imported) -> bool:
    stamp = stamp_of(imported.version.file)
    return stamp == imported.stamp and (stamp is not None or not imported.version.source)


def _suits(imported: Imported, wanted: ModuleSource, changed: Collection[str]) -> bool:
    version = imported.version
    if (version.file, version.source) != (wanted.file, wanted.source):
        return False
    if wanted.mark:
        return version.mark in ("", wanted.mark)
    # The submitter has not imported it, so its import must see the changes to other modules.
    return not changed or words_in(wanted.source).isdisjoint(changed)
