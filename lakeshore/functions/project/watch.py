"""Notices quickly whether anything in some modules has changed."""

from __future__ import annotations

import gc
import operator
from collections import deque
from collections.abc import Collection, Container, Iterable
from itertools import chain, islice
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_users_definition, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.project.mentions import is_long
from lakeshore.functions.project.module_places import ABSENT, put
from lakeshore.functions.project.plain_data import PlainReader

_MOST_PARTS: Final = 5000


class _Namespace(NamedTuple):
    """The attributes of a module, a class or an instance, and a copy of them."""

    owner: Any
    names: dict[str, Any]
    saved: dict[str, Any]


class Watch:
    """Remembers which objects are in a module's globals, its classes, and its small or plain containers.

    Without `has_private`, names with a leading underscore are left out. They are typically caches.
    """

    def __init__(self, module: ModuleType, *, has_private: bool) -> None:
        self._name = namespace_of(module).get("__name__")
        self._has_private = has_private
        self._namespaces: list[_Namespace] = []
        self._containers: list[Any] = []
        self._long: list[Any] = []
        self._functions: list[FunctionType] = []
        values = self._add_namespace(module, namespace_of(module))
        parts = [(value, PlainReader()) for value in values]  # as in `fingerprint`, each has its own limits
        seen = set()
        for part, reader in islice(parts, _MOST_PARTS):  # the list grows in this loop
            if type(part) not in ATOMS and id(part) not in seen:
                seen.add(id(part))
                parts += ((inner, reader) for inner in self._add(part, reader))
        self._dicts = [each.names for each in self._namespaces]
        self._attributes = gc.get_referents(*self._dicts)
        self._items = gc.get_referents(*self._containers)
        self._mappings = [each for each in self._containers if issubclass(type(each), dict)]
        self._keys = _keys_of(self._mappings)
        self._codes = gc.get_referents(*self._functions)  # reading `__code__` would call the audit hooks
        self._lengths = list(map(len, self._long))

    def _add(self, part: Any, reader: PlainReader) -> Iterable[Any]:
        """Watch an object, and return the objects in it that are not watched yet."""
        kind = type(part)
        if kind is FunctionType:
            if part.__module__ != self._name or not self._has_private:
                return ()
            self._functions.append(part)
            inner = filter(None, (part.__kwdefaults__, vars(part)))
            return [*(part.__defaults__ or ()), *(part.__closure__ or ()), *inner]
        if issubclass(kind, type):
            if vars(part).get("__module__") != self._name:
                return ()
            (names,) = gc.get_referents(vars(part))  # the dict behind the read-only view
            return self._add_namespace(part, names)
        if plain := reader.read(part):
            self._containers += plain.containers
        elif is_long(part):
            self._long.append(part)
        elif issubclass(kind, (dict, list, set, tuple, deque, CellType)):
            self._containers.append(part)
            return gc.get_referents(part)
        elif (
            kind is SimpleNamespace
            or kind.__module__ in ("argparse", self._name)
            or is_users_definition(kind)
        ):
            return self._add_namespace(part, attributes_of(part))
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


class Overview:
    """Checks many watches at once, apart from their functions. Each job of a sweep can afford that."""

    def __init__(self, watches: Collection[Watch]) -> None:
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
        )


def _keys_of(mappings: list[dict[Any, Any]]) -> list[Any]:
    """Return the keys of dicts. `gc.get_referents` omits them if all are strings."""
    return list(chain.from_iterable(map(list, map(dict.keys, mappings))))


def _are_same(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
