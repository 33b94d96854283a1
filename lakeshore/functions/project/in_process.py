"""The modules of a job that has its process to itself, and so puts them into `sys.modules`."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_fixed_path, location_of, namespace_of
from lakeshore.base.file_version import FileVersion, modified_at
from lakeshore.base.posix import read_file
from lakeshore.base.text import some
from lakeshore.functions.project import forwarding, running
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.job_modules import JobModules
from lakeshore.functions.project.kept import Imported
from lakeshore.functions.project.source_loader import PinnedLoader
from lakeshore.shipping.job_imports import show_source


class _Foreign:
    """The editable files that this process has imported by other means, such as a registry's modules."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._n_modules = 0
        self._stamps: dict[str, FileVersion | None] = {}

    def record(self, since: float = math.inf) -> list[str]:
        """Record the new modules, and return those whose files were edited after a time."""
        edited: list[str] = []
        if len(sys.modules) == self._n_modules:
            return edited
        self._n_modules = len(sys.modules)
        for name in sys.modules.copy().keys() - self._seen:
            self._seen.add(name)
            names = namespace_of(sys.modules.get(name))
            file = names.get("__file__")
            if type(file) is not str or type(names.get("__loader__")) is PinnedLoader:
                continue
            if "-packages" not in file and not is_fixed_path(file):  # the first test saves time
                self._stamps[file] = stamp_of(file)
                if is_editable(name) and modified_at(Path(file), 0.0) > since:
                    self._stamps[file] = None  # this process may have either version
                    edited.append(name)
        return edited

    def has_edits(self) -> bool:
        return any(stamp_of(file) not in (stamp, None) for file, stamp in self._stamps.items())


foreign = _Foreign()


class ModulesOfProcess(JobModules):
    """The modules of a job in a child process."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._aside: dict[str, ModuleType] = {}

    def needs_new_process(self) -> bool:
        """Return whether this process has other versions of the job's modules, which it cannot replace."""
        foreign.record()
        for name in self._loaded_by_others():
            version = self.bundle.modules[name]
            file = location_of(sys.modules[name]).file
            if version.is_editable and (read_file(file or "") or b"") == version.source:
                self.kept.add(name, Imported(sys.modules[name], version, stamp_of(version.file)))
                self.kept.watch()
        is_outdated = any(self.bundle.modules[name].is_editable for name in self._loaded_by_others())
        is_spent = not self.kept.spent <= set(self.project.get("copied", ()))
        return is_spent or is_outdated or foreign.has_edits()

    def _loaded_by_others(self) -> set[str]:
        return (self.bundle.modules.keys() - self.kept.modules.keys()) & sys.modules.keys()

    def open(self) -> None:
        """Give the process the job's modules and import path."""
        running.of_process = self
        for name in self._loaded_by_others() | sys.modules.keys() & self.project.get("copied", ()):
            self._aside[name] = sys.modules.pop(name)
        # New processes need the directories of the modules that are not where the submitter has them.
        tops = [] if self.path else [name for name in self.bundle.modules if "." not in name]
        roots = filter(None, map(self._locations.root_of, tops))
        after = self.path[self.project.get("n_first", len(self.path)) :]
        first = [entry for entry in self.path if entry not in after]
        sys.path[:] = dict.fromkeys([*self.kept.path, *first, *roots, *sys.path, *after])
        super().open()

    def close(self) -> None:
        """Give the process its own modules and path back. An editable package stays, like any other."""
        running.of_process = None
        for name in self.modules:
            imported = self.kept.modules.get(name)
            if imported is None or not imported.version.is_editable:
                sys.modules.pop(name, None)
        sys.modules.update(self._aside)
        for entry in sys.path:
            if entry not in self._workers_path and not os.path.isabs(entry):  # noqa: PTH117 - it is a string
                sys.path_importer_cache.pop(entry, None)  # it stands for this job's directory
        sys.path[:] = self._workers_path
        super().close()
        if edited := foreign.record(self.project.get("at", math.inf)):
            self._note(
                f"the module {some(sorted(edited))} was edited after this job was submitted, and the job may "
                "have used the edited file. A large or compiled package is not sent with a job"
            )

    def _publish_kept(self) -> None:
        sys.modules.update(self.modules)

    def _publish(self, name: str, module: ModuleType) -> None:
        if name in self.copies and name in sys.modules:
            self._aside.setdefault(name, sys.modules[name])
        sys.modules[name] = module

    @contextlib.contextmanager
    def hidden(self) -> Iterator[None]:
        """Take the copies out of `sys.modules` during the block."""
        for name in self.copies:
            sys.modules.pop(name, None)
        sys.modules.update({name: self._aside[name] for name in self.copies & self._aside.keys()})
        running.of_process = None
        try:
            yield
        finally:
            running.of_process = self
            sys.modules.update({name: self.modules[name] for name in self.copies})

    def _find_top(self, name: str) -> ModuleSpec | None:
        of_job = [entry for entry in sys.path if entry in self.path or entry not in self._workers_path]
        if PathFinder.find_spec(name, of_job) is None:
            return None
        return forwarding.find_spec(name, None, without=self)

    def _execute(self, loader: PinnedLoader, module: ModuleType) -> None:
        before = list(sys.path)
        loader.exec_module(module)
        self.kept.path += [entry for entry in sys.path if entry not in before]
        self.modules[loader.name] = sys.modules.get(loader.name, module)

    def _show(self, loader: PinnedLoader) -> None:
        show_source(loader.path, loader.source, is_final=True)
