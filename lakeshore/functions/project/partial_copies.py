"""The copy of a module that lacks some globals, and how running its source completes it."""

from __future__ import annotations

import copyreg
import functools
import sys
from collections import ChainMap
from importlib.machinery import ModuleSpec
from types import CodeType, FunctionType, ModuleType
from typing import Any

from cloudpickle import cloudpickle as engine

from lakeshore.analysis import stores
from lakeshore.analysis.modules import is_standard_or_ours
from lakeshore.analysis.parsing import compile_source
from lakeshore.analysis.source_scan import has_set_up
from lakeshore.functions.project import running
from lakeshore.functions.project.forwarding import Forwarding, Stub, target_of
from lakeshore.functions.project.record import Bundle

executed: set[str] = set()
"""The copies whose source has run in this process."""


class PartialCopy(running.JobsModule):
    """A copy that asks its job for the globals that it lacks."""

    __slots__ = ()

    def __getattr__(self, attribute: str) -> Any:
        names = vars(self)
        job = running.current()
        is_of_job = job is not None and job.modules.get(names["__name__"]) is self
        if job is not None and is_of_job and attribute not in ("__path__", "__setstate__", "__file__"):
            job.complete(names["__name__"], attribute)
        return ModuleType.__getattribute__(self, attribute)

    def __dir__(self) -> list[str]:
        getattr(self, "__all__", None)
        return list(ModuleType.__dir__(self))

    @property
    def __spec__(self) -> ModuleSpec | None:
        """The spec. For a name that `sys.modules` has, reading it is all that an import does."""
        job = running.current()
        if job is not None and running.is_importing(sys._getframe(1)):
            job.note_import(self.__name__)
        spec: ModuleSpec | None = vars(self)["__spec__"]
        return spec

    @__spec__.setter
    def __spec__(self, spec: ModuleSpec | None) -> None:
        vars(self)["__spec__"] = spec


def _reduce(module: ModuleType) -> Any:
    """Let cloudpickle treat our classes of modules like any module."""
    return engine._module_reduce(target_of(module))


for _kind in (PartialCopy, Forwarding, Stub):
    copyreg.pickle(_kind, _reduce)


@functools.lru_cache(maxsize=1024)
def _assigned(source: bytes) -> frozenset[str]:
    code = compile_source(source)
    return frozenset() if code is None else stores.globals_at_top_level(code)


def assigns(source: bytes, name: str) -> bool:
    """Return whether the top level of a module assigns a global."""
    return name.encode() in source and name in _assigned(source)


def may_define(source: bytes, name: str) -> bool:
    """Return whether a module may have a global. Libraries ask all modules for names that they lack."""
    if name == "__all__" or assigns(source, name):  # the first starts ``from module import *``
        return True
    is_open = b"import *" in source or b"globals()" in source or assigns(source, "__getattr__")
    return not name.startswith("_") and (is_open or f".{name} import".encode() in source)


def sets_up_library(name: str, bundle: Bundle) -> bool:
    """Return whether a module has set-up statements, and imports a library that they may change."""
    module = bundle.modules[name]
    tops = {each.partition(".")[0] for each in module.imports(name)} - bundle.modules.keys()
    return not all(map(is_standard_or_ours, tops)) and has_set_up(module.source)


class _KeepingDefinitions(ChainMap[str, Any]):
    """The scope of a top level in which the copied classes and functions keep their names."""

    def __init__(self, names: dict[str, Any]) -> None:
        super().__init__(names)
        self._kept = {name for name, value in names.items() if issubclass(type(value), (type, FunctionType))}

    def __setitem__(self, name: str, value: object) -> None:
        if name not in self._kept:
            super().__setitem__(name, value)


def run_source(module: ModuleType, code: CodeType) -> None:
    """Complete a copy. The globals that it already has keep their values."""
    module.__class__ = ModuleType
    executed.add(module.__name__)
    names = vars(module)
    sent = {name: value for name, value in names.items() if name != "__doc__"}
    try:
        exec(code, names, _KeepingDefinitions(names))  # noqa: S102 - the job's own module
    finally:
        names.update(sent)
