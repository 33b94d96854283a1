"""Notices quickly whether anything in some modules has changed.

A `Watch` compares identities, which is fast enough for each job. What identities cannot show is left to
`Contents`, so that the two together miss no change.
"""

from __future__ import annotations

import enum
import gc
import operator
import time
from array import array
from collections import deque
from collections.abc import Collection, Container, Iterable
from itertools import chain
from pathlib import PurePath
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_users_definition, namespace_of
from lakeshore.analysis.parts import CACHED_FUNCTION, container_base
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project.fingerprints import fingerprint
from lakeshore.functions.project.mentions import is_long
from lakeshore.functions.project.module_places import ABSENT, is_data, put
from lakeshore.functions.project.plain_data import PlainReader

_MOST_PARTS: Final = 5000
"""Beyond this number of objects, a fingerprint is faster than a loop over them."""
_MOST_APART: Final = 50
_CHEAP_SECONDS: Final = 0.002
_PAUSE_FACTOR: Final = 50
_BYTES_PER_SECOND: Final = 10e9
"""Roughly how fast an array is read."""
_WALKED: Final = (dict, list, set, frozenset, tuple, deque, CellType)


class _Namespace(NamedTuple):
    """The attributes of a module, a class or an instance, and a copy of them."""

    owner: Any
    names: dict[str, Any]
    saved: dict[str, Any]


class Watch:
    """Remembers which objects are in a module's globals, its classes, and its small or plain containers.

    Without `has_private`, names with a leading underscore are left out. They are typically caches.

    Attributes
    ----------
    unwatched : list
        The objects in which it sees no change, such as arrays.
    """

    def __init__(self, module: ModuleType, *, has_private: bool) -> None:
        self._name = namespace_of(module).get("__name__")
        self._has_private = has_private
        self._namespaces: list[_Namespace] = []
        self._containers: list[Any] = []
        self._long: list[Any] = []
        self.unwatched: list[Any] = []
        self._functions: list[FunctionType] = []
        values = self._add_namespace(module, namespace_of(module))
        parts = [(value, PlainReader()) for value in values]  # each has its own limit
        seen = set()
        for part, reader in parts:  # the list grows in this loop
            if type(part) not in ATOMS and id(part) not in seen:
                seen.add(id(part))
                parts += ((inner, reader) for inner in self._add(part, reader, n_parts=len(seen)))
        self._dicts = [each.names for each in self._namespaces]
        self._attributes = gc.get_referents(*self._dicts)
        self._items = gc.get_referents(*self._containers)
        self._mappings = [each for each in self._containers if issubclass(type(each), dict)]
        self._keys = _keys_of(self._mappings)
        self._codes = gc.get_referents(*self._functions)  # reading `__code__` would call the audit hooks
        self._lengths = list(map(len, self._long))

    def _add(self, part: Any, reader: PlainReader, *, n_parts: int) -> Iterable[Any]:
        """Watch an object, and return the objects in it that are not watched yet."""
        kind = type(part)
        if kind is FunctionType:
            is_local = "<" in part.__qualname__ and is_users_definition(part)
            if not (part.__module__ == self._name or is_local) or not self._has_private:
                return ()
            self._functions.append(part)
            inner = filter(None, (part.__kwdefaults__, vars(part)))
            return [*(part.__defaults__ or ()), *(part.__closure__ or ()), *inner]
        if issubclass(kind, type):
            if vars(part).get("__module__") != self._name:
                return ()
            (names,) = gc.get_referents(vars(part))  # the dict behind the read-only view
            return self._add_namespace(part, names)
        if functions := _functions_in(part):
            return functions
        if n_parts > _MOST_PARTS and kind is not CellType:
            return self._leave(part)
        if containers := reader.read(part):
            self._containers += containers
            return ()
        if is_long(part):
            self._long.append(part)
            return self._leave(part)
        if issubclass(kind, _WALKED):
            self._containers.append(part)
            return gc.get_referents(part)
        if (
            kind is SimpleNamespace
            or getattr(kind, "__module__", None) in ("argparse", self._name)
            or is_users_definition(kind)
        ):
            if not _has_only_attributes(kind):
                self._leave(part)
            return self._add_namespace(part, attributes_of(part))
        return self._leave(part)

    def _leave(self, part: object) -> tuple[()]:
        """Leave an object to `Contents`."""
        if is_data(part) and not issubclass(type(part), (enum.Enum, PurePath)):
            self.unwatched.append(part)
        return ()

    def _add_namespace(self, owner: Any, names: Any) -> list[Any]:
        saved = dict(names)
        self._namespaces.append(_Namespace(owner, names, saved))
        return [value for name, value in saved.items() if self._counts(name, value)]

    def _counts(self, name: object, value: object) -> bool:
        if issubclass(type(value), ModuleType):  # an import adds submodules to their packages
            return False
        return not str(name).startswith("__" if self._has_private else "_")

    def is_untouched(self) -> bool:
        """Return whether all objects are still in their places."""
        return _are_same(gc.get_referents(*self._dicts), self._attributes) and self._has_same_items()

    def _has_same_items(self) -> bool:
        if self._long and list(map(len, self._long)) != self._lengths:
            return False
        if self._functions and not _are_same(gc.get_referents(*self._functions), self._codes):
            return False
        if self._mappings and not _are_same(_keys_of(self._mappings), self._keys):
            return False
        return not self._containers or _are_same(gc.get_referents(*self._containers), self._items)

    def undo(self, assigned: Container[str]) -> bool:
        """Restore the attributes with these names. Return whether the module is then as it was."""
        if self.is_untouched():
            return True
        is_restored = self._has_same_items()
        for owner, names, saved in self._namespaces:
            for name in names.keys() | saved.keys():
                old = saved.get(name, ABSENT)
                new = names.get(name, ABSENT)
                if new is not old and name in assigned:
                    put(owner, name, old)
                elif new is not old and self._counts(name, new):
                    is_restored = False
        return is_restored


class Contents:
    """Compares some objects with their fingerprints. Once one has differed, the answer remains False."""

    def __init__(self, objects: list[Any]) -> None:
        # Objects may lead to the same parts, which one fingerprint of all of them reads only once.
        self._objects = objects if len(objects) <= _MOST_APART else [objects]
        self._are_same = True
        self._fingerprints = list(map(fingerprint, self._objects))
        # A measured time misleads if a reading has loaded an integration, or has used known fingerprints.
        self._least_seconds = sum(each.size_bytes for each in self._fingerprints) / _BYTES_PER_SECOND
        self._pause(self._least_seconds)

    def are_same(self) -> bool:
        """Return whether no object has changed."""
        if self._are_same and self._objects:
            began = time.thread_time()
            self._are_same = list(map(fingerprint, self._objects)) == self._fingerprints
            self._pause(max(time.thread_time() - began, self._least_seconds))
        return self._are_same

    def seem_same(self) -> bool:
        """Like `are_same`, but read large objects so rarely that a series of tiny jobs stays fast."""
        return self.are_same() if time.monotonic() >= self._due_at else self._are_same

    def _pause(self, reading_seconds: float) -> None:
        is_cheap = reading_seconds < _CHEAP_SECONDS
        self._due_at = 0.0 if is_cheap else time.monotonic() + _PAUSE_FACTOR * reading_seconds


class Overview:
    """Checks many watches at once, apart from their functions. Each job of a sweep can afford that."""

    def __init__(self, watches: Collection[Watch], contents: Collection[Contents] = ()) -> None:
        self._contents = contents
        self._holders = [each for watch in watches for each in (*watch._dicts, *watch._containers)]
        self._objects = [each for watch in watches for each in (*watch._attributes, *watch._items)]
        self._mappings = [each for watch in watches for each in watch._mappings]
        self._keys = [each for watch in watches for each in watch._keys]
        self._long = [each for watch in watches for each in watch._long]
        self._lengths = [each for watch in watches for each in watch._lengths]

    def is_untouched(self) -> bool:
        """Return whether all objects are still in their places."""
        return (
            _are_same(gc.get_referents(*self._holders), self._objects)
            and _are_same(_keys_of(self._mappings), self._keys)
            and list(map(len, self._long)) == self._lengths
            and all(each.seem_same() for each in self._contents)
        )


def tables_among(objects: Iterable[object]) -> list[Any]:
    """Return the containers and arrays. Other objects of libraries may change by merely being used."""
    return [each for each in objects if container_base(type(each)) or _is_array(type(each))]


def _is_array(kind: type) -> bool:
    return hasattr(kind, "__array__") or issubclass(kind, (bytearray, array))


def _functions_in(wrapper: Any) -> list[Any]:
    """Return the functions of a descriptor or a decorator's object. Their defaults and closures are state."""
    kind = type(wrapper)
    if kind is property:
        return [wrapper.fget, wrapper.fset]
    if kind in (staticmethod, classmethod):
        return [wrapper.__func__]
    if kind is CACHED_FUNCTION:
        return [wrapper.__wrapped__]
    return []


def _has_only_attributes(kind: type) -> bool:
    """Return whether all state of a class's instances is in their ``__dict__``."""
    bases = [each for each in kind.__mro__[:-1] if each is not SimpleNamespace]
    of_libraries = (each for each in bases if not is_users_definition(each))
    is_plain = all(getattr(each, "__module__", "") == "argparse" for each in of_libraries)
    return is_plain and not any("__slots__" in vars(each) for each in bases)


def _keys_of(mappings: list[dict[Any, Any]]) -> list[Any]:
    """Return the keys of dicts. `gc.get_referents` omits them if all are strings."""
    return list(chain.from_iterable(map(list, map(dict.keys, mappings))))


def _are_same(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
