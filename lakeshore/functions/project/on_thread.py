"""The modules of a job that shares its process, typically with a notebook.

A module that the process has in the submitted state is shared. For any other, the job gets its own version.
"""

from __future__ import annotations

import contextlib
import importlib.util
import linecache
import os
import sys
import time
import weakref
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, NamedTuple

from lakeshore.analysis.modules import find_source, is_own, namespace_of
from lakeshore.analysis.source_scan import is_inert, words_in
from lakeshore.base.patching import Assigned
from lakeshore.base.posix import read_file
from lakeshore.base.processes.identity import this_process
from lakeshore.functions.project import changes, forwarding, module_origins, running
from lakeshore.functions.project.fingerprints import remembering
from lakeshore.functions.project.job_modules import JobModules
from lakeshore.functions.project.module_origins import current_origin, recorded_origins
from lakeshore.functions.project.record import ModuleSource
from lakeshore.functions.project.source_loader import PinnedLoader
from lakeshore.functions.project.sources import dependents
from lakeshore.functions.project.watch import Overview
from lakeshore.shipping.job_imports import show_source


class _Plan(NamedTuple):
    """Which modules a job shares. It also holds for the next job with the same `basis`, if none has changed.

    `own` are the modules that the job must not share.
    """

    basis: list[object]
    moment: tuple[int, int]
    overview: Overview
    loaded: set[str]
    own: set[str]

    def is_current(self) -> bool:
        return self.moment == _moment() and self.overview.is_untouched()


def _moment() -> tuple[int, int]:
    """Return what changes if code may have been reloaded. Only the extension counts statements."""
    return module_origins.n_statements, int(time.monotonic())


_last_plan: _Plan | None = None


class ModulesOfThread(JobModules):
    """The modules of a job on a thread."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._is_submitter = self.project.get("submitter") == this_process()
        self._own: set[str] = set()  # the modules that the job must not share
        # A script may well use the globals of a package to talk to its own threads.
        self._compares_state = "surroundings" in self.project or not self._is_submitter

    def needs_new_process(self) -> bool:
        """Decide what to share. Return whether the job would run a top level that this process has run."""
        global _last_plan
        if not self.bundle.modules:
            return False
        plan = _last_plan
        if plan is None or plan.basis != self._basis() or not plan.is_current():
            with remembering({}):
                plan = _last_plan = self._make_plan()
        self._own = plan.own
        self.kept.drop(self.kept.importing(plan.own - self.kept.modules.keys()))
        again = (plan.own & self.bundle.needed & (plan.loaded | self.kept.spent)) - self.kept.modules.keys()
        return not all(is_inert(self.bundle.modules[name].source) for name in again)

    def _basis(self) -> list[object]:
        """Return what a plan depends on, besides the contents of the loaded modules."""
        fields = map(self.project.get, ("submitter", "copied", "states", "written"))
        return [self.bundle, set(self.kept.modules), *fields, *map(sys.modules.get, self.bundle.modules)]

    def _make_plan(self) -> _Plan:
        modules = self.bundle.modules
        basis, moment = self._basis(), _moment()
        copied = set(self.project.get("copied", ()))
        loaded = {name for name in modules.keys() - copied if _is_loaded(name)}
        differing = {name for name in loaded if not self._can_share(name)}
        differing.update(name for name in modules.keys() - copied - loaded if not self._can_import(name))
        own = dependents(differing | copied | self.kept.modules.keys(), modules) - copied
        own |= self._unshared_among(modules.keys() - copied - own)
        states = {name: changes.state_of(name) for name in filter(_is_recordable, loaded)}
        return _Plan(basis, moment, changes.overview_of(states), loaded, own)

    def _can_share(self, name: str) -> bool:
        """Return whether a loaded module is what the submitter had, and the call does not assign to it."""
        version = self.bundle.modules[name]
        if not _is_recordable(name):
            return False
        origin = current_origin(name)
        if origin.source != version.source or not (version.is_editable or _is_file(origin.file, version)):
            return False
        if not self._compares_state:
            return True
        if name in self.project.get("written", ()):
            return False
        submitted = self.project.get("states", {}).get(name, "")
        if not submitted and "surroundings" not in self.project:  # the caches of earlier jobs may stay
            return True
        return changes.state_of(name).digest == submitted

    def _can_import(self, name: str) -> bool:
        """Return whether an ordinary import into this process would give the submitted module."""
        version = self.bundle.modules[name]
        if name in self.project.get("states", ()) or not (version.is_editable or self._is_submitter):
            return False
        file = find_source(name)
        is_same_file = version.is_editable or _is_file(file, version)
        return is_same_file and (read_file(file or "") or b"") == version.source

    def _unshared_among(self, names: set[str]) -> set[str]:
        """Return the uninstalled modules that are safe to import again, and so need not be shared."""
        modules = self.bundle.modules
        if not self._compares_state:
            return set()
        own = {name for name in names if not modules[name].is_editable and is_inert(modules[name].source)}
        shared = names - own
        while own and shared:  # a shared module has the objects of those that it imports
            shared = {each for name in shared for each in modules[name].imports(name)} & own
            own -= shared
        return own

    def open(self) -> None:
        """Let the process's modules forward to the job's, within the calling context."""
        running.on_thread.set(self)
        for name in self._own & sys.modules.keys():
            forwarding.forward(name, self.token)
        super().open()

    def close(self) -> None:
        """End the forwarding."""
        super().close()
        forwarding.release(self.token)

    def _publish(self, name: str, module: ModuleType) -> None:
        if sys.modules.get(name) is module:  # the import has put it there for everyone
            del sys.modules[name]
        entry = forwarding.forward(name, self.token)
        parent, _, leaf = name.rpartition(".")
        if parent in sys.modules and parent not in self.copies and type(entry) is forwarding.Stub:
            vars(sys.modules[parent]).setdefault(leaf, entry)

    def hidden(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the calling thread sees the process's modules."""
        return Assigned(running.on_thread, None)

    def _awaits_set_up(self, name: str) -> bool:
        return name in self.bundle.needed and not _is_loaded(name) and super()._awaits_set_up(name)

    def note_import(self, name: str) -> None:
        """Import the job's own version of a module that the process has too."""
        super().note_import(name)
        if name not in self._own or name in self.modules:
            return
        self.note_import(name.rpartition(".")[0])
        spec = None if name in self.modules else self.find_spec(name)
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module(importlib.util.module_from_spec(spec))

    def version_of(self, name: str, attribute: str) -> ModuleType | None:
        """Return the job's own version of a module. Asking for one of its globals imports it."""
        if name not in self.modules and name in self._own and not attribute.startswith("__"):
            source = self.bundle.modules[name].source
            if attribute in namespace_of(sys.modules.get(name)) or attribute in words_in(source):
                self.note_import(name)
        return self.modules.get(name)

    def _is_left_to_process(self, name: str, version: ModuleSource) -> bool:
        """Return whether an ordinary import will do. A top level that works once then runs only once."""
        if name in self._own or name in self.modules or not version.imports(name).isdisjoint(self.modules):
            return False
        if name in self.bundle.modules:
            return (read_file(find_source(name) or "") or b"") == version.source
        if not _is_file(find_source(name), version):
            return False
        is_of_worker = not version.file.startswith(tuple(self.path)) and not self._has_extended_path()
        is_shared = self._is_submitter and not (self._compares_state and is_inert(version.source))
        return version.is_editable or is_shared or (is_of_worker and not self._is_submitter)

    def _has_extended_path(self) -> bool:
        return sys.path != self._workers_path

    def _find_top(self, name: str) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, self.path[: self.project.get("n_first")])
        if spec is not None and spec.origin is not None:
            return spec
        return forwarding.find_spec(name, None, without=self) or PathFinder.find_spec(name, self.path)

    def _execute(self, loader: PinnedLoader, module: ModuleType) -> None:
        name = loader.name
        entry = sys.modules[name]
        # An import does not add a submodule to its package if `sys.modules` already has it.
        for other in sys.modules.copy() if "__path__" in vars(module) else ():
            parent, _, leaf = other.rpartition(".")
            if parent == name:
                vars(module).setdefault(leaf, sys.modules[other])
        try:
            loader.exec_module(module)
        finally:
            if sys.modules.get(name, entry) is not entry:
                self.modules[name] = sys.modules[name]
                sys.modules[name] = entry

    def _show(self, loader: PinnedLoader) -> None:
        if not loader.is_current():
            show_source(loader.path, loader.source, is_final=True)
            # The traceback is formatted after `close`, and the job's context is dropped after that.
            weakref.finalize(self, linecache.cache.pop, loader.path, None)


def _is_loaded(name: str) -> bool:
    module = sys.modules.get(name)
    return module is not None and type(module) is not forwarding.Stub


def _is_recordable(name: str) -> bool:
    """Return whether a loaded module `is_own`. The record of its import answers that much faster."""
    module = sys.modules.get(name)
    origin = recorded_origins().get(name)
    return (origin is not None and origin.owners[""] is module) or is_own(module)


def _is_file(file: str | None, version: ModuleSource) -> bool:
    return not version.source if file is None else file.replace(os.sep, "/") == version.file
