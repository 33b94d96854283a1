"""Adjust the paths that a local module derived from ``__file__`` before it was sent by value to a host."""

from __future__ import annotations

import gc
import os
import sys
from collections import deque
from collections.abc import Collection
from itertools import islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells.table import ATOMS

_MOST_OBJECTS: Final = 50_000


def relocate(fn: object, modules: Collection[str], old: str, new: str) -> None:
    """In the copies of `modules` that a function contains, change paths in the directory `old` to `new`."""
    waiting, seen = deque([fn]), set[int]()
    while waiting and len(seen) < _MOST_OBJECTS:
        obj = waiting.popleft()
        if id(obj) in seen or _is_imported(obj):
            continue
        seen.add(id(obj))
        if type(obj) is dict and type(name := obj.get("__name__")) is str and name in modules:
            obj.update(
                {key: _moved(value, old, new) for key, value in obj.items() if _is_path(key, value, old)}
            )
        parts = islice(gc.get_referents(obj), _MOST_OBJECTS - len(waiting))
        waiting += [part for part in parts if type(part) not in ATOMS]


def _is_imported(obj: Any) -> bool:
    """Return whether an object belongs to a module of this process, rather than to the job's pickle."""
    if type(obj) is FunctionType:
        obj = obj.__globals__
    if type(obj) is dict:
        name = obj.get("__name__")
        return type(name) is str and getattr(sys.modules.get(name), "__dict__", None) is obj
    if issubclass(type(obj), type):
        return getattr(sys.modules.get(obj.__module__), "__dict__", {}).get(obj.__name__) is obj
    return type(obj) is ModuleType and _is_imported(vars(obj))


def _is_path(key: str, value: Any, folder: str) -> bool:
    if type(value) is not str and not issubclass(type(value), PurePath):
        return False
    return key == "__file__" or f"{value}{os.sep}".startswith(f"{folder}{os.sep}")


def _moved(path: Any, old: str, new: str) -> Any:
    moved = os.path.normpath(PurePath(new, os.path.relpath(path, old)))
    return type(path)(moved + os.sep if str(path).endswith(os.sep) else moved)
