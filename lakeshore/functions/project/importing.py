"""Pickles the user's uninstalled modules by name where a copy would not do, so that the job imports them.

That holds for a module which sets a library up, and for all modules if their copies cannot be pickled. The
job then treats them like an editable package. A package is either copied or imported as a whole.
"""

from __future__ import annotations

import functools
import io
import operator
import pickle
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple, Self

from cloudpickle import cloudpickle as engine

from lakeshore.analysis.bytecode import globals_assigned, identifiers
from lakeshore.analysis.import_effects import unrepeatable_line
from lakeshore.analysis.imports import direct_imports
from lakeshore.analysis.modules import (
    is_global,
    is_installed,
    is_own_source,
    loaded_own_modules,
    namespace_of,
)
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.set_up_names import SEEDS
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.text import some
from lakeshore.functions import marker_texts, markers, process_objects
from lakeshore.functions.pickler import BoundedFile, Pickler, SmallFile, try_load
from lakeshore.functions.project import running
from lakeshore.functions.project.configuring import libraries_set_up_by
from lakeshore.functions.project.copying import CopyingPickler, Step
from lakeshore.functions.project.guesses import is_token
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.functions.reference import goes_by_value
from lakeshore.functions.uses import installed
from lakeshore.wire.memo import Memo

_CODE: Final = (type, FunctionType, BuiltinFunctionType, ModuleType)
_TRIAL_BYTES: Final = 1024 * 1024
"""A value whose pickle gets this far is taken for data."""


class _Global(NamedTuple):
    module: str
    name: str


class _StartAgain(Exception):
    """Ends a pickle that has copied a module which sets a library up, markers, or a random generator."""

    def __init__(
        self, *, modules: Sequence[str] = (), texts: Sequence[markers.Place] = (), may_seed: bool = False
    ) -> None:
        self.modules = modules
        self.texts = texts
        self.may_seed = may_seed


def neighbors() -> list[str]:
    """Return the user's loaded modules that are not installed, and whose source this process has run."""
    return list(filter(_is_neighbor, loaded_own_modules()))


def packages_imported_with(names: Iterable[str]) -> frozenset[str]:
    """Return the packages of some `neighbors`, and of those that they import.

    An imported module cannot share the objects of a copy with the next job, so its imports are no copies.
    """
    loaded = neighbors()
    tops = set(map(package_of, loaded))
    found: set[str] = set()
    new = set(map(package_of, names))
    while new:
        found |= new
        imports = (each for name in loaded if package_of(name) in new for each in origin_of(name).imports)
        new = tops.intersection(map(package_of, imports)) - found
    return frozenset(found)


def why_not_imported(name: str) -> str | None:
    """Return a warning if a neighbor sets a library up, but its import must not run again."""
    if name not in sys.modules or not _is_neighbor(name) or not libraries_set_up_by(name):
        return None
    libraries = some(sorted(libraries_set_up_by(name)))
    packages = packages_imported_with([name])
    for module in (each for each in neighbors() if package_of(each) in packages):
        line = unrepeatable_line(origin_of(module).source)
        if line is not None:
            return (
                f"a job in another process lacks what the import of {name} sets up in {libraries}, "
                f"because line {line} of {module} must not run again. Move that line into a function"
            )
    return None


class ImportingPickler(CopyingPickler):
    """Refers by name to what the import of a module makes, if the module is in an `imported` package.

    `apart` adds the packages that set a library up.
    """

    def __init__(self, *args: Any, imported: frozenset[str] = frozenset(), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.imported = imported
        self._may_start_again = False
        self._texts: list[markers.Place] = []
        self._may_seed = False

    def fresh(self, *args: Any, **kwargs: Any) -> Self:
        """Return a new pickler with the same rules."""
        other = super().fresh(*args, **kwargs)
        other.imported = self.imported
        other._may_start_again = self._may_start_again
        other._texts = self._texts
        other._may_seed = self._may_seed
        return other

    def is_imported(self, name: object) -> bool:
        """Return whether the job imports an uninstalled module, instead of getting a copy."""
        if not self.imported or type(name) is not str or package_of(name) not in self.imported:
            return False
        return is_own_source(sys.modules.get(name))

    def apart(
        self, value: object, file: SmallFile, memo: Memo[Any] | None = None
    ) -> tuple[Self, bytes, list[memoryview]]:
        """Pickle a value, and start again whenever it turns out to have copied what needs a name."""
        self._may_start_again = True
        try:
            return super().apart(value, file, memo)
        except _StartAgain as signal:
            modules, texts, may_seed = signal.modules, signal.texts, signal.may_seed
        file.seek(0)
        file.truncate()
        other = self.fresh(file, self._label, splits=self._splits, least_bytes=self._least_bytes)
        other.imported |= packages_imported_with(modules)
        other._texts = [*self._texts, *texts]
        other._may_seed |= may_seed
        try:
            return other.apart(value, file, memo)
        finally:
            self.last = other.last

    def _dump_framed(self, value: object, dumper: pickle.Pickler, file: io.BytesIO) -> None:
        marker_texts.announce(self._texts, dumper, file)
        super()._dump_framed(value, dumper, file)
        if texts := [each for each in marker_texts.found_in(dumper, file) if each not in self._texts]:
            raise _StartAgain(texts=texts)
        if not self._may_seed and self._may_seed_beside_copy():
            raise _StartAgain(may_seed=True)

    def _may_seed_beside_copy(self) -> bool:
        """Return whether the pickle has copied a generator, and its code may set a seed.

        That seed would not reach a copy of a global generator. Code that sets none keeps the copy, so that
        it continues from the seed of the submitting program.
        """
        if not any(process_objects.generator_of(rules.kind) for rules in self._accepted.values()):
            return False
        return any(SEEDS.search(name) for each in self.functions for name in identifiers(each.__code__))

    def original(self, name: Any) -> dict[str, Any] | None:
        """Return the globals of a module if a job gets a copy of it, and otherwise None."""
        return None if self.is_imported(name) else super().original(name)

    def copy_of(self, name: str) -> Step:
        """Return what loads as the copy of a module."""
        is_new = self._may_start_again and name not in self.sent
        if is_new and _is_neighbor(name) and libraries_set_up_by(name) and not why_not_imported(name):
            raise _StartAgain(modules=[name])
        return super().copy_of(name)

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of `obj`. The pickler calls this for each object."""
        if self.imported and (reduced := self._reduce_imported(obj)) is not None:
            self.by_name_only = False
            return reduced
        if self._may_seed and (reduced := process_objects.reduce_generator(obj)) is not None:
            self.by_name_only = False
            return reduced
        return super().reducer_override(obj)

    def _reduce_imported(self, obj: Any) -> Any:
        """Reduce an object to its name if the job's import makes it, and no copy can stand for it."""
        kind = type(obj)
        if issubclass(kind, ModuleType):
            name = namespace_of(obj).get("__name__")
            return self._reduce_imported_module(str(name)) if self.is_imported(name) else None
        is_definition = kind is FunctionType or issubclass(kind, type)
        if is_definition and self.is_imported(getattr(obj, "__module__", "")):
            if _is_defined_by_import(obj):
                return operator.attrgetter(obj.__qualname__), (sys.modules[obj.__module__],)
            self._reduce_imported_module(obj.__module__)  # its copy may need what that import sets up
        found = self._globals.get(id(obj))
        if found is not None and self._has_no_copy(obj):
            return getattr, (sys.modules[found.module], found.name)
        return None

    def _reduce_imported_module(self, name: str) -> Any:
        code = origin_of(name).code
        required = (each for each in direct_imports(code) if not each.is_optional) if code else ()
        self.used |= {name, *installed(each.module for each in required if not each.is_relative)}
        return engine.subimport, (name,)

    @functools.cached_property
    def _globals(self) -> dict[int, _Global]:
        """The objects that the imports have left, each in the first module that has it."""
        found: dict[int, _Global] = {}
        for module in filter(self.is_imported, neighbors()):
            origin = origin_of(module)
            for name, value in dict(namespace_of(sys.modules[module])).items():
                if type(value) not in ATOMS and origin.imported(name) is value:
                    found.setdefault(id(value), _Global(module, name))
        return found

    def _has_no_copy(self, obj: Any) -> bool:
        """Return whether a global of an imported module must be that module's own object."""
        if type(obj) is FunctionType or issubclass(type(obj), type):
            return self.is_imported(getattr(obj, "__module__", "")) or not self._can_copy(obj)
        if "__wrapped__" in attributes_of(obj) or (is_token(obj) and not callable(obj)):
            return True
        return not self._can_copy(obj)

    def _can_copy(self, obj: object) -> bool:
        file = BoundedFile(_TRIAL_BYTES, OverflowError)
        trial = _Trial(file, "", imported=self.imported)
        try:
            trial.dump(obj)
            if trial.risky:
                try_load(file.getvalue())
        except OverflowError:
            return True
        except Exception:  # noqa: BLE001 - a user's object may raise anything
            return False
        return True

    def _place_of_marker(self, obj: object) -> markers.Place | None:
        """Also find the bare objects of the user's modules that the job imports, editable or not."""
        place = super()._place_of_marker(obj)
        if place is not None or type(obj) is not object:
            return place
        uncopied = (name for name in loaded_own_modules() if self.original(name) is None)
        return next(
            (place for name in uncopied for found, place in _bare_objects_in(name) if found is obj), None
        )


class _Trial(ImportingPickler):
    """Tries to copy an object with all its data. An object with a part that has no copy has none either."""

    def _can_copy(self, obj: object) -> bool:
        return True


def trial_pickler(file: Any, imported: frozenset[str]) -> Pickler:
    """Return a pickler that tells whether a call with these `imported` packages can carry a value."""
    return ImportingPickler(file, "", imported=imported) if imported else Pickler(file, "")


def in_own_library(function: FunctionType, reduced: tuple[Any, ...], *, is_required: bool) -> tuple[Any, ...]:
    """Give a library's inner function, such as a decorator's wrapper, the real globals instead of copies.

    Unless that `is_required`, a function that uses no data there is copied, so that it needs no import.
    """
    home = sys.modules.get(function.__globals__.get("__name__", ""))
    if home is None or namespace_of(home) is not function.__globals__ or not is_installed(home):
        return reduced
    make, (code, _, *others), (state, slots), *rest = reduced
    has_data = not all(issubclass(type(each), _CODE) for each in slots["__globals__"].values())
    has_state = has_data or bool(globals_assigned(function.__code__))
    if not is_required and (not has_state or goes_by_value(home.__name__)):
        return reduced
    return make, (code, Step(vars, home), *others), (state, slots | {"__globals__": {}}), *rest


def _is_neighbor(name: str) -> bool:
    module = sys.modules[name]
    return is_own_source(module) and not is_installed(module) and not running.is_copy(name)


def _bare_objects_in(module: str) -> Iterator[tuple[object, markers.Place]]:
    """Yield those that an import of the module makes again."""
    origin = origin_of(module)
    names = dict(namespace_of(sys.modules[module]))
    imported = {name: value for name, value in names.items() if origin.imported(name) is value}
    return markers.parts_of_definitions(module, imported)


def _is_defined_by_import(definition: Any) -> bool:
    """Return whether the name of a function or a class means it both here and in a new import."""
    imported = origin_of(definition.__module__).function_at(definition.__qualname__)
    return is_global(definition) and imported is definition
