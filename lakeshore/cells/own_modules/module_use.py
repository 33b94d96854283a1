"""Observe which of the user's modules a job uses beyond those that the kernel has found in its code.

A cell reaches such a module by a computed name, or through a library, as when it loads a pickle.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Awaitable, Iterator
from itertools import accumulate
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_fixed_module, is_own, loaded_own_modules, namespace_of
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Patches, RunCode
from lakeshore.base.text import some
from lakeshore.cells.module_state import left_behind
from lakeshore.cells.own_modules.repeated_imports import left_over
from lakeshore.cells.pickling.picklers import can_pickle, digest_of
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.remembered_reads import RememberedReads
from lakeshore.cells.request import Cell
from lakeshore.functions.project import module_origins
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.operations.stored import modules_frames
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.worker.output import Sink

_UNCHANGED_BYTES: Final = 32 * 1024 * 1024
"""The size limit for returning an unchanged module, whose globals the cell's variables may refer to."""


class ModuleUse:
    """One job's use of the user's modules. Create it after the job's inputs have been loaded."""

    def __init__(self, cell: Cell, table: Table, sink: Sink, reads: Reads) -> None:
        module_origins.record_new()
        self._remembered = RememberedReads(reads)
        self._table = table
        self._sink = sink
        self._known = cell["identity"].get("used_modules", cell["identity"]["modules"]).keys()
        self._others = cell["identity"].get("other_modules", {})
        self._unsent = cell.get("unsent_modules", [])
        self._pending = cell.get("pending_imports", [])
        self._before = set(loaded_own_modules())
        self._found: set[str] = set()
        self._left_before = self._left_behind()

    @contextlib.contextmanager
    def watching(self, shell: Any) -> Iterator[None]:
        """Observe the cell that runs in the block."""
        modules = [sys.modules[name] for name in self._before - self._known]
        watched = [module for module in modules if type(module) is ModuleType]
        for module in watched:
            module.__class__ = self._watched_class
        left_over.intersection_update(namespace_of(module).get("__name__") for module in watched)
        for name in self._known:
            self._remembered.recall(name)
        with Patches() as patches, _recording_lazy_imports(self._pending):
            patches.add(lambda: shell, "run_code", _recording)
            yield
            for module in watched:
                if type(module) is self._watched_class:
                    module.__class__ = ModuleType
            for name in self._others.keys() - self._before:
                self._note(name)

    @functools.cached_property
    def _watched_class(self) -> type[ModuleType]:
        """A class of modules that reports the first access to a global, like that of `LazyLoader`."""
        note = self._note

        class Watched(ModuleType):
            def __getattribute__(self, name: str) -> Any:
                names = namespace_of(self)
                # Libraries read the special attributes of all modules, and ask them for names that they lack.
                is_use = name == "__all__" or (name in names and not name.startswith("__"))
                if is_use and accesses.is_watched():
                    self.__class__ = ModuleType  # type: ignore[assignment]
                    note(names["__name__"])
                return ModuleType.__getattribute__(self, name)

        return Watched

    def _note(self, name: str) -> None:
        """Report that the cell uses a module, and therefore those that it imports."""
        if name in self._found or name in self._known or not is_own(sys.modules.get(name)):
            return
        self._found.add(name)
        left_over.discard(name)
        self._remembered.recall(name)
        origin = origin_of(name)
        if name in self._others:
            self._sink.variables(modules_frames([name]))
        elif origin.file is not None:  # only an earlier job has imported it
            accesses.report("read", origin.file)
        for each in origin.imports:
            self._note(each)

    def remember_reads(self) -> None:
        """Keep the job's input files for later jobs. Call this after their observation has ended."""
        module_origins.record_new()
        self._remembered.remember()

    def to_return(self) -> list[ModuleType]:
        """Return the modules that were not among the job's inputs, but whose state the notebook needs."""
        modules = []
        for name in loaded_own_modules():
            module = sys.modules[name]
            is_new = name not in self._before and name not in self._others
            if id(module) in self._table.numbers or name in self._unsent:
                continue
            if not is_new and name not in self._found:
                continue
            origin = origin_of(name)
            may_share = is_new and origin.has_objects
            namespace = self._table.namespace
            if origin.has_changed() or (may_share and digest_of(module, namespace, _UNCHANGED_BYTES)):
                modules.append(module)
        return modules

    def notes(self) -> list[str]:
        """Return sentences about the state that differs between the notebook and the job."""
        notes = [
            f"the cell used the module {name} without naming it, so the job lacked the notebook's changes to "
            f"that module. Add `import {name}` to the cell"
            for name in sorted(self._found.intersection(self._unsent))
        ]
        left = [f"`{place}`" for place in sorted(self._left_behind() - self._left_before)]
        if left:
            notes.append(f"the cell's changes to {some(left)} cannot be pickled, so the notebook lacks them")
        return [*notes, *self._remembered.notes()]

    def _left_behind(self) -> set[str]:
        can_send = functools.partial(can_pickle, table=self._table)
        unused = self._before - self._known - self._found
        names = [name for name in loaded_own_modules() if name not in unused]
        return {place for name in names for place in left_behind(name, can_send)}


def _recording_lazy_imports(pending: list[str]) -> contextlib.AbstractContextManager[None]:
    """Record a lazily imported module at once, since the statement that resolves it may also change it."""
    names = {name for each in pending for name in accumulate(each.split("."), "{}.{}".format)}
    watched = [name for name in names if name not in sys.modules and not is_fixed_module(name)]
    return patched(dict.fromkeys(watched, _record_loaded)) if watched else contextlib.nullcontext()


def _record_loaded(_patches: Patches, module: ModuleType) -> None:
    """Record a module whose code has just run, and the modules that it has imported."""
    for name in loaded_own_modules():
        if sys.modules[name] is module or libraries.loaded(name) is not None:
            origin_of(name)


def _recording(run_code: RunCode) -> RunCode:
    """Wrap a shell's method so that a module is recorded before the statement after its import."""

    def recorded(*args: Any, **kwargs: Any) -> Awaitable[Any]:
        module_origins.record_new()
        return run_code(*args, **kwargs)

    return recorded
