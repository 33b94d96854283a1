"""Record each of the user's modules as its import has left it: its source, and the values of its places.

The kernel and the job both do this before each statement. What is still the same needs no transfer, since the
other process gets it by importing the same source.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import sys
import weakref
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.code_objects import is_same_code
from lakeshore.analysis.editable import is_own_editable, loaded_editable_modules
from lakeshore.analysis.module_source import modules_imported, plain_definitions
from lakeshore.analysis.modules import MAIN_MODULES, is_own, loaded_own_modules, location_of, namespace_of
from lakeshore.analysis.parsing import compile_source
from lakeshore.analysis.parts import CONTAINERS
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.base.patching import tolerating
from lakeshore.functions.project.fingerprints import Fingerprint, fingerprint, remembering
from lakeshore.functions.project.module_places import (
    ABSENT,
    is_data,
    is_notebooks,
    is_small_data,
    outline,
    owners_in,
    places_of,
    survives_copying,
)
from lakeshore.functions.project.module_versions import (
    is_seen_by_autoreload,
    record_versions,
    source_of,
    stamp_of,
)
from lakeshore.tracking.stamps import FileUse


class Place(NamedTuple):
    """A place with its owner and its present value."""

    path: str
    owner: Any
    value: Any


class _Weak(weakref.ref[Any]):
    """Refers to data from the import, so that assigning or deleting a global still frees its memory."""


class Origin:
    """One module after its import.

    Attributes
    ----------
    file : str or None
        None for a namespace package.
    stamp : FileStamp or None
        The state of the file when it last had the content `source`.
    owners : dict
        The result of `owners_in`.
    fingerprints : dict
        The `fingerprint` of the data that the import has left in each place, apart from constants.
    outdated : dict
        The places whose value in the other process could not be sent, each with its value in this one.
    received : set of str
        The places that have their value from the other process.
    in_parts : set of str
        The places that cannot be sent as a whole, and that have changed in either process.
    was_changed : bool
        Whether a cell has ever found that it `has_changed`, so that a worker may have another state.
    reloaded : set of str
        The globals that a reload has replaced. Other modules may still have their earlier values.
    changed_earlier : set of str
        The data that had changed before `renew` took it for imported.
    inputs : dict
        In a job's process, the files whose content earlier jobs may have left in the module.
    """

    def __init__(self, module: ModuleType) -> None:
        names = namespace_of(module)
        self.name: str = names["__name__"]
        self.spec = names["__spec__"]
        self.file = location_of(module).file
        self.stamp = stamp_of(self.file)
        self.source = source_of(module) or b""
        self.owners = owners_in(module)
        self.fingerprints: dict[str, Fingerprint] = {}
        self.outdated: dict[str, Any] = {}
        self.received: set[str] = set()
        self.in_parts: set[str] = set()
        self.was_changed = False
        self.reloaded: set[str] = set()
        self.changed_earlier: set[str] = set()
        self.inputs: dict[str, FileUse] = {}
        self._package = names.get("__package__") or ""
        self._values: dict[str, Any] = {}
        self._small_copies: dict[str, Any] = {}
        self._outlines: dict[str, str] = {}
        # A module may be patched before this record, such as before the extension is loaded.
        patched = {place.path for place in self.places() if self._is_patch(place)}
        inside = tuple(f"{path}." for path in patched)
        self.owners = {start: owner for start, owner in self.owners.items() if not start.startswith(inside)}
        for path, _, value in self.places():
            if path in patched:
                continue
            self._values[path] = value
            if type(value) not in ATOMS and is_data(value):
                self._outlines[path] = outline(value)
                self.fingerprints[path] = fingerprint(value)
                if type(value) in (list, set, dict) and is_small_data(value):
                    self._small_copies[path] = copy.deepcopy(value)
                with contextlib.suppress(TypeError):  # such as a list
                    self._values[path] = _Weak(value)

    def _is_patch(self, place: Place) -> bool:
        """Return whether a place has a value that the module's source cannot have put there."""
        if is_notebooks(place.value):
            return True
        value = _unwrapped(place.value)
        name = place.path.rpartition(".")[2].encode()
        # These tests spare most modules the parsing.
        if b"def %s(" % name not in self.source and b"class %s" % name not in self.source:
            return False
        if type(value) is FunctionType:
            is_defined_here = (value.__code__.co_qualname, value.__module__) == (place.path, self.name)
        elif issubclass(type(value), type):
            is_defined_here = (value.__qualname__, vars(value).get("__module__")) == (place.path, self.name)
        else:
            is_defined_here = False
        return not is_defined_here and place.path in plain_definitions(self.source)

    def places(self) -> Iterator[Place]:
        """Yield the places that exist now."""
        for start, owner in self.owners.items():
            for name, value in places_of(owner).items():
                yield Place(start + name, owner, value)

    def paths(self) -> set[str]:
        """Return the places that the import has left."""
        return set(self._values)

    def imported(self, path: str) -> Any:
        """Return the value that the import has left in a place, or `ABSENT`."""
        value = self._values.get(path, ABSENT)
        if type(value) is not _Weak:
            return value
        target = value()
        return ABSENT if target is None else target

    def as_imported(self, path: str) -> Any:
        """Return the `imported` value. A small container has the items that it had then."""
        return self._small_copies.get(path, self.imported(path))

    def function_at(self, path: str) -> Any:
        """Return the `imported` value, or the function within a static method or a class method."""
        return _unwrapped(self.imported(path))

    def is_rebound(self, place: Place) -> bool:
        """Return whether a place has another value than after the import."""
        return not is_same(self.imported(place.path), place.value)

    def is_changed(self, place: Place) -> bool:
        """Return whether a place `is_rebound`, or its data differs from the import in any part."""
        if self.is_rebound(place):
            return True
        if place.path in self._outlines and self._outlines[place.path] != outline(place.value):
            return True  # this spares most changed values the reading
        imported = self.fingerprints.get(place.path)
        return imported is not None and imported != fingerprint(place.value) and not self._is_librarys(place)

    def _is_librarys(self, place: Place) -> bool:
        """Return whether a value is a library's own object, which changes whenever the library works."""
        kind = type(place.value)
        is_table = kind in CONTAINERS or hasattr(kind, "__array__")
        is_managed = not is_table and not survives_copying(place.owner, place.value)
        return is_managed or id(place.value) in self.borrowed

    def has_changed(self) -> bool:
        """Return whether a place `is_changed` or was deleted."""
        places = list(self.places())
        return len(places) != len(self._values) or any(map(self.is_changed, places))

    @property
    def has_objects(self) -> bool:
        """Whether the import has left data other than plain constants."""
        return any(not path.endswith("defaults__") for path in self._outlines)

    @functools.cached_property
    def outline(self) -> str:
        """A text that shows most differences between the data of two imports of the same source."""
        constants = [outline(value) for value in self._values.values() if type(value) in ATOMS]
        return " ".join([*constants, *self._outlines.values()])

    @functools.cached_property
    def code(self) -> CodeType | None:
        """The compiled source, or None for an extension module."""
        return compile_source(self.source)

    @functools.cached_property
    def identifiers(self) -> frozenset[str]:
        """The names of all globals and attributes in its source."""
        return frozenset() if self.code is None else bytecode.identifiers(self.code)

    @functools.cached_property
    def imports(self) -> tuple[str, ...]:
        """Its package, and the modules that its source may import."""
        parent = self.name.rpartition(".")[0]
        if self.code is None:
            return (parent,)
        return (parent, *modules_imported(self.code, self._package))

    @functools.cached_property
    def has_older_code(self) -> bool:
        """Whether its file was edited even before this record. Such functions then count as changed."""
        compiled: dict[str, list[CodeType]] = {}
        for code in bytecode.nested_codes(self.code) if self.code else ():
            compiled.setdefault(code.co_qualname, []).append(code)
        older = [
            path
            for path, code in self._values.items()
            if type(code) is CodeType
            and code.co_filename == self.file
            and not any(is_same_code(code, each) for each in compiled.get(code.co_qualname, [code]))
        ]
        for path in older:
            self._values[path] = None
        return bool(older)

    @functools.cached_property
    def borrowed(self) -> set[int]:
        """The `id` of each of its objects that is a library's global, as after ``from sys import path``."""
        objects = {id(self.imported(path)) for path in self._outlines if not path.endswith("defaults__")}
        for path in self._outlines:
            if path.endswith(".__defaults__"):
                objects.update(id(item) for item in self.imported(path) if type(item) is object)
        found: set[int] = set()
        if objects:
            users = {*MAIN_MODULES, *loaded_own_modules()}
            for module in list(sys.modules.values()):
                names = namespace_of(module)
                if names.get("__name__") not in (*users, "builtins"):  # the last has the cell's value as `_`
                    found |= objects.intersection(map(id, list(names.values())))
        return found

    def renew(self) -> Origin:
        """Record the module again, since ``%autoreload`` has given its functions the code of a new source."""
        new = Origin(self.owners[""])
        new.has_older_code = False  # it compiles each function by itself, which gives other bytecode
        data = (place for place in self.places() if is_data(place.value))
        changed = {place.path for place in data if self.is_changed(place)}
        new.reloaded = self.reloaded
        new.changed_earlier = self.changed_earlier | changed
        for path, value in self._values.items():
            if path in new._values and not path.endswith("__code__") and not is_data(value):
                new._values[path] = value  # it replaces no function, so the notebook's patches still count
        _origins[self.name] = new
        return new


_origins: dict[str, Origin] = {}
_n_modules = 0


def _unwrapped(value: Any) -> Any:
    return value.__func__ if type(value) in (staticmethod, classmethod) else value


def is_same(a: object, b: object) -> bool:
    """Return whether two values are one object, or equal constants."""
    if a is b:
        return True
    if type(a) is not type(b):
        return False
    if type(a) is tuple and type(b) is tuple:
        return len(a) == len(b) and all(map(is_same, a, b))
    if type(a) is float:  # 0.0 == -0.0, and a NaN equals nothing
        return repr(a) == repr(b)
    return (type(a) in (int, str, bytes) or issubclass(type(a), PurePath)) and a == b


def origin_of(name: str) -> Origin:
    """Return the record of a loaded module that `is_own`. A reloaded module gets a new one."""
    module = sys.modules[name]
    old = _origins.get(name)
    spec = namespace_of(module)["__spec__"]
    if old is not None and old.spec is spec:
        return old
    new = Origin(module)
    if old is not None and old.owners[""] is module and new.code is None:  # the reload has failed
        old.spec = spec
        return old
    if old is not None and old.owners[""] is module:
        names = {path for path in old.paths() if "." not in path}
        new.reloaded = old.reloaded | {
            each for each in names if not is_same(old.imported(each), new.imported(each))
        }
    _origins[name] = new
    return new


def current_origin(name: str) -> Origin:
    """Return `origin_of` a module, with the source that this process runs even after ``%autoreload``."""
    origin = origin_of(name)
    stamp = stamp_of(origin.file)
    if stamp is None or stamp == origin.stamp:
        return origin
    if source_of(sys.modules[name]) == origin.source:
        origin.stamp = stamp
        return origin
    # When the extension is loaded, it takes all files for current.
    is_autoreloaded = is_seen_by_autoreload(name, origin.file, stamp) and origin.has_changed()
    return origin.renew() if is_autoreloaded else origin


def record_new() -> None:
    """Record the modules that were imported or reloaded since the last call."""
    global _n_modules
    is_current = (
        namespace_of(sys.modules.get(name)).get("__spec__") is origin.spec
        for name, origin in _origins.copy().items()
    )
    if _n_modules == len(sys.modules) and all(is_current):
        return
    _n_modules = len(sys.modules)
    record_versions(loaded_editable_modules())
    names = loaded_own_modules()
    for name in _origins.keys() - names:
        del _origins[name]
    with remembering({}):  # a package often has the objects of its modules too
        for name in names:
            if libraries.loaded(name) is not None:
                with tolerating(f"record the module {name}"):
                    origin_of(name)


def recorded_origins() -> Mapping[str, Origin]:
    """Return the existing records by name. Unlike `origin_of`, this touches no module."""
    return _origins


def forget() -> None:
    """Drop the records, which keep their modules alive. An editable package stays loaded with its records."""
    global _n_modules
    _n_modules = 0
    for name in list(_origins):
        if not is_own_editable(sys.modules.get(name)):
            del _origins[name]


def is_as_imported(function: FunctionType) -> bool:
    """Return whether importing one of the user's modules has left a function under its own name."""
    if not is_own(sys.modules.get(function.__module__)) or is_notebooks(function):
        return False
    return origin_of(function.__module__).function_at(function.__qualname__) is function


def is_replacement(function: FunctionType) -> bool:
    """Return whether a function has the name of one that an import defines, as after `functools.wraps`."""
    if "__wrapped__" not in vars(function) or not is_own(sys.modules.get(function.__module__)):
        return False
    return not is_as_imported(function)
