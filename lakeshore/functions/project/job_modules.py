"""One job's modules: its copies, and what it imports from the submitted sources."""

from __future__ import annotations

import abc
import contextlib
import functools
import importlib
import itertools
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.machinery import BuiltinImporter, ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from lakeshore.analysis.modules import is_fixed_path, is_installed_package, is_standard_or_ours
from lakeshore.analysis.source_scan import words_in
from lakeshore.base import hooks
from lakeshore.base.file_version import modified_at
from lakeshore.base.integrations.imports import ImportHook
from lakeshore.base.locks import RLock
from lakeshore.base.posix import read_file
from lakeshore.base.processes.identity import this_process
from lakeshore.functions import pickler
from lakeshore.functions.project import changes, partial_copies, running, withheld
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.kept import Imported, Kept
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.module_places import ABSENT
from lakeshore.functions.project.partial_copies import PartialCopy
from lakeshore.functions.project.record import COPY, WHOLE, Bundle, ModuleSource, Project
from lakeshore.functions.project.source_loader import PinnedLoader, spec_for
from lakeshore.shipping.moved_paths import moved

_finders_lock = RLock()
_numbers = itertools.count()


class JobModules(abc.ABC):
    """The modules of one job. A subclass makes `sys.modules` lead to them.

    Attributes
    ----------
    modules : dict
        The job's own version of each module that it has so far.
    copies : set of str
        The names of those that are copies.
    changes : dict
        For each module, the values that its places must get.
    path : list of str
        The submitter's import path, if it is valid on this machine.
    """

    def __init__(
        self,
        project: Project,
        bundle: Bundle,
        kept: Kept,
        locations: Locations,
        note: Callable[[str], object],
    ) -> None:
        self.token = f"{this_process()}/{next(_numbers)}"
        self.is_open = True
        self.project = project
        self.bundle = bundle
        self.kept = kept
        self.modules: dict[str, ModuleType] = {}
        self.copies: set[str] = set()
        self.changes: dict[str, dict[str, Any]] = {}
        self.spares: Callable[[], dict[str, bytes]] = dict
        self.path: list[str] = []
        self._workers_path = list(sys.path)
        self._locations = locations
        self._note = note
        self._undo = contextlib.ExitStack()
        self._unfilled: set[str] = set()  # the copies that no pickle has described yet
        self._changed: set[str] = set()  # the modules that have received their changes
        self._replaced: dict[str, dict[str, Any]] = {}
        self._importing: list[ModuleSource] = []
        self._unreported = dict(project.get("withheld", {}))
        self._has_begun = False
        self._lock = RLock()

    @abc.abstractmethod
    def _publish(self, name: str, module: ModuleType) -> None:
        """Make `sys.modules` lead to a module of the job."""

    @abc.abstractmethod
    def hidden(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which `sys.modules` does not lead to the copies."""

    @abc.abstractmethod
    def needs_new_process(self) -> bool:
        """Prepare for `open`, and return whether the job should rather run in another process."""

    def open(self) -> None:
        """Provide the kept modules, and empty copies. An import during the unpickling must find those."""
        with _finders_lock:  # a new list, since another thread may be going through the old one
            hooks = [each for each in sys.meta_path if type(each) is ImportHook]  # it asks the others
            sys.meta_path = [*hooks, self, *(each for each in sys.meta_path if each not in hooks)]
        self.modules = {name: imported.module for name, imported in self.kept.modules.items()}
        self._publish_kept()
        for name in self.project.get("copied", ()):
            self._new_copy(name)

    def _publish_kept(self) -> None:
        for name, module in self.modules.items():
            self._publish(name, module)

    def _add(self, name: str, module: ModuleType) -> None:
        self.modules[name] = module
        self._publish(name, module)

    def _new_copy(self, name: str) -> None:
        self.copies.add(name)
        self._unfilled.add(name)
        self._add(name, PartialCopy(name))
        if name == "__main__":  # with this spec, a spawned process does not run the submitter's script
            vars(self.modules[name])["__spec__"] = ModuleSpec(name, BuiltinImporter())
        elif name in self.bundle.modules:
            self._locate_copy(name, self.bundle.modules[name].file)

    def _locate_copy(self, name: str, file: str) -> None:
        here = self._locations.file_of(name, file)
        spec = spec_for(SourceFileLoader(name, here))
        names = vars(self.modules[name])
        names.update(__spec__=spec, __loader__=spec.loader, __package__=spec.parent, __file__=here)
        if spec.submodule_search_locations is not None:
            names["__path__"] = spec.submodule_search_locations

    def copy(self, name: str, first: Mapping[str, Any]) -> ModuleType:
        """Return the copy of a module for an unpickler. `first` says where the submitter has the module."""
        if name not in self.modules:
            self._new_copy(name)
        module = self.modules[name]
        if name in self._unfilled:
            self._unfilled.discard(name)
            if name == "__main__":
                vars(module).update({key: first[key] for key in first.keys() - {COPY}})
            elif vars(module)["__spec__"] is None:
                self._locate_copy(name, first.get("__file__") or f"{first['__path__'][0]}/__init__.py")
        return module

    def begin(self) -> None:
        """Finish the modules, once the call has been unpickled."""
        for name in self.copies:
            spec = vars(self.modules[name])["__spec__"]
            if spec is not None and spec.origin is not None:  # a host has moved it like the other paths
                self.modules[name].__file__ = spec.origin
            if vars(self.modules[name]).pop(WHOLE, False) and not self._awaits_set_up(name):
                self.modules[name].__class__ = ModuleType
        for name in self.project.get("registering", ()):
            with self._setting_up(name):
                importlib.import_module(name)
        self._has_begun = True
        self._apply_changes()
        for name in list(self.spares()) if self.project.get("reads_globals") else ():
            with contextlib.suppress(Exception):  # the job may not need it
                getattr(self.modules["__main__"], name)

    def load_missing(self, pickled: bytes) -> Any:
        """Load a pickle into the copies, whose present globals stay."""
        before = [(vars(module), vars(module).copy()) for module in self.modules.values()]
        try:
            return pickler.loads(pickled)
        finally:
            for names, saved in before:
                names.update({key: value for key, value in saved.items() if not key.startswith("__")})

    def close(self) -> None:
        """Take the submitter's changes back. The functions of a copy keep working for whoever has them."""
        self.is_open = False
        with _finders_lock:
            sys.meta_path = [each for each in sys.meta_path if each is not self]
        self._undo.close()
        self.modules = {}
        self.changes = {}

    # Copies

    def complete(self, name: str, attribute: str) -> None:
        """Give a copy a global that was not sent, if its original may have it."""
        with self._lock:
            if name == "__main__":
                self._note_withheld(attribute)
                if (spare := self.spares().pop(attribute, None)) is not None:
                    self.load_missing(spare)
                return
            module = self.modules[name]
            source = self._source_of_copy(name)
            submodule = sys.modules.get(f"{name}.{attribute}")
            if submodule is not None and not partial_copies.assigns(source, attribute):
                setattr(module, attribute, submodule)
            elif partial_copies.may_define(source, attribute):
                self._run_copy(name)

    def _note_withheld(self, spare: str) -> None:
        """Say what a spare lacks. The job may catch the error that follows, so this cannot wait for one."""
        names = self._unreported.pop(spare, None)
        can_read_notebook = self.project.get("submitter") == this_process()
        if names is not None and not (names == [spare] and can_read_notebook):
            self._note(withheld.note_for(spare, names))

    def note_import(self, name: str) -> None:
        """Run the source of a copy if it sets up a library, since the job may import it for just that."""
        if name in self.copies and self._has_begun and self._awaits_set_up(name):
            with self._setting_up(name):
                self._run_copy(name)

    @contextlib.contextmanager
    def _setting_up(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the job may not need the set-up
            self._note(f"the set-up of the module {name} failed on the worker ({type(error).__name__})")

    def _awaits_set_up(self, name: str) -> bool:
        if name not in self.bundle.needed or name in partial_copies.executed:
            return False
        return partial_copies.sets_up_library(name, self.bundle)

    def _source_of_copy(self, name: str) -> bytes:
        if name in self.bundle.modules:
            return self.bundle.modules[name].source
        return read_file(vars(self.modules[name]).get("__file__") or "") or b""

    def _run_copy(self, name: str) -> None:
        module = self.modules[name]
        if type(module) is PartialCopy:
            loader = PinnedLoader(name, module.__file__ or "", self._source_of_copy(name))
            if name not in self.bundle.modules:
                self._note_if_edited(name, loader.path)
            with self._keeping_generators(loader):
                partial_copies.run_source(module, loader.get_code(name))

    def _keeping_generators(self, loader: PinnedLoader) -> contextlib.AbstractContextManager[object]:
        """Return a context for a top level that the submitter ran long ago, and that may set a seed."""
        may_seed = self._has_begun and b"seed" in loader.source
        return hooks.keeping_generators() if may_seed else contextlib.nullcontext()

    # Imports

    def version_of(self, name: str, attribute: str) -> ModuleType | None:
        """Return the job's own version of a module, which is asked for an attribute."""
        return self.modules.get(name)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how the job imports one of the user's modules. This object is a finder while it is open."""
        if running.current() is not self or is_standard_or_ours(name):
            return None
        version = self.bundle.modules.get(name)
        if version is not None:
            file = self._locations.file_of(name, version.file)
            if target is not None:  # the job asks for the present file
                version = version._replace(source=read_file(file) or version.source)
        else:
            version = self._unsent_version(name, path)
            if version is None:
                return None
            file = version.file
            self._note_if_edited(name, file)
        if self._is_left_to_process(name, version):
            return None
        loader = PinnedLoader(name, file, version.source)
        loader.execute = functools.partial(self._import, loader, version)
        return spec_for(loader)

    def _is_left_to_process(self, name: str, version: ModuleSource) -> bool:
        return False

    def _unsent_version(self, name: str, path: Sequence[str] | None) -> ModuleSource | None:
        """Return a module of the submitter's that is not in the bundle, as its file is now."""
        parent = name.rpartition(".")[0]
        if moved.get() is not None:  # a host gets further modules with the job's files
            return None
        if parent and parent not in self.modules and parent not in self.bundle.modules:
            return None
        spec = PathFinder.find_spec(name, path) if parent else self._find_top(name)
        if spec is None:
            return None
        if spec.origin is None:  # a namespace package
            folders = list(spec.submodule_search_locations or ())
            file = f"{folders[0]}/__init__.py" if len(folders) == 1 else ""
        else:
            file = spec.origin if type(spec.loader) is SourceFileLoader else ""
        if not file or is_fixed_path(file):
            return None
        is_editable = is_installed_package(name.partition(".")[0])
        if is_editable and not parent:  # it may have extension modules
            return None
        return ModuleSource(file.replace(os.sep, "/"), read_file(file) or b"", is_editable=is_editable)

    @abc.abstractmethod
    def _find_top(self, name: str) -> ModuleSpec | None:
        """Return where a top-level module is, if it may be the submitter's."""

    def _note_if_edited(self, name: str, file: str) -> None:
        if modified_at(Path(file), 0.0) > self.project.get("at", math.inf):
            self._note(
                f"the module {name} was edited after this job was submitted, and the job uses the edited "
                f"file. To send the module with a job, write `import {name}` in the job's function"
            )

    def _import(self, loader: PinnedLoader, version: ModuleSource, module: ModuleType) -> None:
        """Run a module's source, and keep the module for later jobs."""
        name = loader.name
        module = self.modules.get(name, module)  # for a reload
        is_outermost = not self._importing
        touched = self.kept.touched() if is_outermost else set()
        stamp = stamp_of(loader.path) if loader.is_current() else None
        self._add(name, module)
        self._show(loader)
        self._importing.append(version)
        try:
            with self._keeping_generators(loader) if version.mark else contextlib.nullcontext():
                self._execute(loader, module)
        except BaseException:
            del self.modules[name]
            raise
        finally:
            self._importing.remove(version)
        if name not in self.copies:
            self.kept.add(name, Imported(self.modules[name], version, stamp))
        sees_changes = self._changed or running.of_process is not self  # shared modules have them already
        differing = [*self.project.get("changed", ())] if sees_changes else []
        differing += self.project.get("assigned", ()) if touched else ()
        if differing and not words_in(version.source).isdisjoint(differing):
            self.kept.spoil(name)
        if is_outermost:  # what an import does to other modules is part of their imported state
            self.kept.watch(without=touched)
        if not any(each.mark for each in self._importing):  # the submitter has imported those unchanged
            self._apply_changes()

    @abc.abstractmethod
    def _execute(self, loader: PinnedLoader, module: ModuleType) -> None:
        """Run the code of a module, which may put another object into `sys.modules`."""

    @abc.abstractmethod
    def _show(self, loader: PinnedLoader) -> None:
        """Make tracebacks and `inspect` show the source that the job runs."""

    def _apply_changes(self) -> None:
        if not self.changes:
            return
        ready = self.changes.keys() & self.kept.modules.keys() - self._changed
        for name in ready | (self.changes.keys() & self.copies - self._changed):
            self._changed.add(name)
            self._replaced[name] = changes.apply(self.modules[name], self.changes[name], self._undo)

    def replaced(self, module: str, path: str) -> object:
        """Return the imported value of a place that the job's `changes` have assigned, or else `ABSENT`."""
        return self._replaced.get(module, {}).get(path, ABSENT)
