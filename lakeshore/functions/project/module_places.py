"""The places in which one of the user's modules keeps state, and the kinds of values in them.

An *owner* is the module, or one of its classes, functions or closure cells. A *place* is an attribute of an
owner. Both are named by a dotted path that starts in the module, such as ``CFG.lr`` or ``fit.__defaults__``.
"""

from __future__ import annotations

import abc
import argparse
import collections
import contextlib
import enum
import functools
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import PurePath
from types import (
    CellType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

from lakeshore.analysis.function_copies import cells_of
from lakeshore.analysis.modules import MAIN_MODULES, is_own, is_users_definition, namespace_of
from lakeshore.analysis.primitives import ATOMS, SENTINEL
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions.deferred import CLASS_ATTRIBUTES

ABSENT: Final = object()
"""The value of a place that does not exist."""
AS_IMPORTED: Final = ...
"""Stands for the value that the import has left in a place. Each process uses its own."""
Inputs = dict[str, dict[str, object]]
"""For each module, the values that its places had before a call, or `AS_IMPORTED`."""

_GENERATED: Final = re.compile(r"__|_\w*\d{8}_c\d+$")
"""Matches the globals that Python and `torch.compile` set."""
_OF_THE_PROCESS: Final = frozenset(
    {"__future__", "_thread", "asyncio", "concurrent", "logging", "multiprocessing", "threading", "typing"}
)
"""Packages whose objects are parts of a process, rather than values that a copy can stand for."""
_CONTAINERS: Final = (list, tuple, set, frozenset, collections.deque)
_MOST_PARTS: Final = 300
_SMALL_PARTS: Final = 1000
_SMALL_CHARACTERS: Final = 1000


def places_of(owner: Any) -> Mapping[str, Any]:
    """Return the attributes of an owner that are state."""
    kind = type(owner)
    if is_generic(owner):
        return {"registry": owner.registry}
    if kind is FunctionType:
        found = {name: value for name, value in vars(owner).items() if name[:2] != "__"}
        found["__code__"] = owner.__code__
        found["__defaults__"] = owner.__defaults__
        found["__kwdefaults__"] = owner.__kwdefaults__
        return found
    if kind is CellType:
        with contextlib.suppress(ValueError):  # the variable is not set
            return {"cell_contents": owner.cell_contents}
        return {}
    names = [
        (name, value)
        for name, value in list((namespace_of(owner) or vars(owner)).items())
        if type(name) is str
    ]
    if issubclass(kind, type):
        return {name: value for name, value in names if _is_class_state(owner, name, value)}
    return {name: value for name, value in names if _is_module_state(owner, name, value)}


def is_generic(value: object) -> bool:
    """Return whether a value is a `functools.singledispatch` function."""
    return type(value) is FunctionType and type(vars(value).get("registry")) is MappingProxyType


def _is_class_state(cls: type, name: str, value: object) -> bool:
    if name[:2] == "__":  # apart from methods, these are caches and the records of libraries
        return type(value) in (FunctionType, staticmethod, classmethod) and name not in CLASS_ATTRIBUTES
    is_of_enum = issubclass(cls, enum.Enum) and (name[0] == name[-1] == "_" or type(value) is cls)
    return not is_of_enum


def _is_module_state(module: ModuleType, name: str, value: object) -> bool:
    is_submodule = namespace_of(value).get("__name__") == f"{namespace_of(module).get('__name__')}.{name}"
    return not is_submodule and not _GENERATED.match(name)


def put(owner: Any, name: str, value: object) -> None:
    """Set an attribute of an owner, or delete it for `ABSENT`, without the hooks of a metaclass."""
    base: Any = type if issubclass(type(owner), type) else object
    if value is ABSENT:
        base.__delattr__(owner, name)
    else:
        base.__setattr__(owner, name, value)


def owners_in(module: ModuleType) -> dict[str, Any]:
    """Return the owners of a module, by their paths. Each path is empty or ends in a dot."""
    owners: dict[str, Any] = {"": module}
    seen: set[int] = set()
    todo = collections.deque(places_of(module).items())
    while todo:
        path, value = todo.popleft()
        if id(value) in seen or _is_of_another_module(value, module):
            continue
        seen.add(id(value))
        if _is_owner(value) or is_generic(value):
            owners[f"{path}."] = value
        todo += ((f"{path}.{name}", part) for name, part in _definitions_in(value))
    return owners


def _is_of_another_module(value: Any, module: ModuleType) -> bool:
    if issubclass(type(value), type):
        return bool(vars(value).get("__module__") != module.__name__)
    if type(value) is not FunctionType or value.__module__ == module.__name__:
        return False
    return namespace_of(sys.modules.get(value.__module__)).get(value.__qualname__) is value


def _is_owner(value: Any) -> bool:
    if type(value) is FunctionType:
        return is_own(sys.modules.get(value.__globals__.get("__name__", "")))
    return issubclass(type(value), (type, CellType))


def _definitions_in(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the parts of a class, a function or a wrapper that may lead to further owners."""
    kind = type(value)
    if issubclass(kind, (type, CellType)):
        yield from places_of(value).items()
    elif kind in (staticmethod, classmethod):
        yield "__func__", value.__func__
    elif kind is property:
        yield from {"fget": value.fget, "fset": value.fset}.items()
    elif "__wrapped__" in attributes_of(value):
        yield "__wrapped__", attributes_of(value)["__wrapped__"]
    # The closure of a generated method, such as that of a dataclass, has the objects of its library.
    if kind is FunctionType and _is_owner(value) and not value.__code__.co_filename.startswith("<"):
        yield from cells_of(value).items()


def is_data(value: object) -> bool:
    """Return whether a value is data, as opposed to what an import defines anew in each process."""
    kind = type(value)
    if kind in ATOMS or kind in (MethodType, functools.partial):
        return True
    if issubclass(kind, (type, ModuleType, *SENTINEL)) or "__wrapped__" in attributes_of(value):
        return False
    if kind.__name__ == "code" or any("__get__" in vars(base) for base in kind.__mro__):
        return False
    return str(getattr(kind, "__module__", "")).partition(".")[0] not in _OF_THE_PROCESS


def is_small_data(value: object) -> bool:
    """Return whether a value consists of a few numbers, strings and paths in built-in containers."""
    parts: list[Any] = [value]
    for part in parts:  # the list grows in this loop
        kind = type(part)
        if kind in (tuple, list, set, frozenset, dict):
            if len(parts) + len(part) > _SMALL_PARTS:
                return False
            parts += [*part, *part.values()] if kind is dict else part
        elif kind in (str, bytes):
            if len(part) > _SMALL_CHARACTERS:
                return False
        elif kind not in ATOMS and not issubclass(kind, PurePath):
            return False
    return True


def survives_copying(owner: object, value: object) -> bool:
    """Return whether a copy of the data in a place can stand for it."""
    if issubclass(type(value), argparse.ArgumentParser):  # it compares strings by identity
        return False
    if is_generic(owner):  # its registry is a view of a dict that only the function can change
        return False
    # A library's metaclass may have registered the attributes of its classes, as SQLAlchemy's does.
    is_managed = issubclass(type(owner), type) and type(owner) not in (type, abc.ABCMeta)
    return not is_managed or type(value) in ATOMS or is_users_definition(type(owner))


def is_notebooks(value: Any) -> bool:
    """Return whether a value is a function or class of the notebook, or a wrapper of one."""
    if type(value) in (staticmethod, classmethod):
        return is_notebooks(value.__func__)
    if type(value) is FunctionType and value.__globals__.get("__name__") in MAIN_MODULES:
        return True
    return attributes_of(value).get("__module__") in MAIN_MODULES


def outline(value: object) -> str:
    """Return a text for the first parts of data. Stored digests depend on it, but it proves no equality."""
    words = []
    parts = [value]
    for part in islice(parts, _MOST_PARTS):
        kind = type(part)
        if kind is str or kind is bytes:
            words.append(repr(part[:200]))  # type: ignore[index]
        elif kind is int:
            words.append(hex(part))  # type: ignore[arg-type]
        elif kind in ATOMS or issubclass(kind, PurePath):
            words.append(repr(part))
        else:
            words.append(kind.__name__)
            with contextlib.suppress(RuntimeError):  # another thread is changing it
                parts += islice(_parts_of(part), max(_MOST_PARTS - len(parts), 0))
    return " ".join(words)


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the parts of a value, unless it is a library's object, whose parts may be mere caches."""
    kind = type(value)
    if issubclass(kind, dict):
        return chain([dict.__len__(value)], chain.from_iterable(dict.items(value)))
    if kind is MappingProxyType:
        return chain([len(value)], chain.from_iterable(value.items()))
    if kind in _CONTAINERS:
        return chain([len(value)], value)
    if kind is GeneratorType and value.gi_frame is not None:
        return [value.gi_frame.f_lasti, *value.gi_frame.f_locals.values()]
    if kind is SimpleNamespace or getattr(kind, "__module__", "") == "argparse" or is_users_definition(kind):
        return chain.from_iterable(attributes_of(value).items())
    return ()
