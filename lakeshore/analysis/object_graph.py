"""Walks the objects that values refer to, including the user's code, without calling any of their methods."""

from __future__ import annotations

import contextlib
import functools
import os
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.analysis.bytecode import globals_read
from lakeshore.analysis.modules import is_own, is_users_definition, namespace_of
from lakeshore.analysis.primitives import ATOMS

_MOST_OBJECTS: Final = 50_000
_MOST_PARTS: Final = 10_000
_IGNORED: Final = ATOMS - {str}
_COLLECTIONS: Final[tuple[Any, ...]] = (list, tuple, set, frozenset)
_OF_THE_PROCESS: Final = ("logging", "IPython", "ipykernel", "lakeshore.planes")
"""Packages whose instances lead to the state of the whole process, rather than to data of the user's."""


def reachable(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the values and the strings, code and other objects within them, nearest first.

    The walk enters the functions, classes and modules of the user, but not those of installed packages. It
    examines only the start of a very large value.
    """
    waiting = deque(values)
    seen: dict[int, object] = {}  # the references prevent the ids from being reused
    while waiting:
        value = waiting.popleft()
        if is_text(value) or type(value) is CodeType:
            yield value
        elif id(value) not in seen and len(seen) < _MOST_OBJECTS:
            seen[id(value)] = value
            yield value
            parts = islice(parts_of(value), _MOST_PARTS)
            waiting.extend(part for part in parts if type(part) not in _IGNORED)


def is_text(value: object) -> bool:
    """Return whether a value is a string or a path. Unlike `isinstance`, this does not ask a proxy."""
    return issubclass(type(value), (str, PurePath))


def parts_of(value: Any) -> Iterator[Any]:
    """Yield the objects that `reachable` finds directly within a value."""
    kind = type(value)
    if kind is FunctionType:
        yield from _function_parts(value)
    elif kind is MethodType:
        yield from (value.__func__, value.__self__)
    elif kind is staticmethod or kind is classmethod:
        yield value.__func__
    elif kind is property:
        yield value.fget
    elif issubclass(kind, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif issubclass(kind, dict):
        # The copy allows another thread to change the dict meanwhile.
        yield from list(islice(dict.values(value), _MOST_PARTS))
    elif issubclass(kind, _COLLECTIONS):
        base = next(each for each in _COLLECTIONS if issubclass(kind, each))
        yield from base.__iter__(value)
    elif issubclass(kind, ModuleType):
        if is_own(value):
            names = namespace_of(value)
            yield from _globals(names, names)
    elif issubclass(kind, type):
        if is_users_definition(value):
            yield from value.__bases__
            yield from (each for name, each in vars(value).items() if callable(each) or name[:2] != "__")
    elif not str(kind.__module__).startswith(_OF_THE_PROCESS):
        yield kind
        with contextlib.suppress(AttributeError):
            yield object.__getattribute__(value, "__dict__")


def _function_parts(function: FunctionType) -> Iterator[Any]:
    is_users = is_users_definition(function)
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the cell is empty
            # An installed decorator may wrap a function of the user's.
            if is_users or type(cell.cell_contents) is FunctionType:
                yield cell.cell_contents
    if is_users:
        yield from (function.__code__, function.__defaults__, function.__kwdefaults__)
        yield from _globals(function.__globals__, globals_read(function.__code__))


def _globals(names: Mapping[str, Any], wanted: Iterable[str]) -> Iterator[Any]:
    """Yield some globals, except the absolute paths of a module, which computes its own on each machine."""
    is_main = names.get("__name__") == "__main__"
    for name in sorted(wanted):
        if name.startswith("__"):
            continue
        value = names.get(name)
        is_absolute = is_text(value) and str(value).startswith(os.sep)
        if is_main or not is_absolute:
            yield value
