"""Adjust the paths that a local module derived from ``__file__`` before it was sent by value to a host."""

from __future__ import annotations

import gc
import os
import sys
from collections import deque
from collections.abc import Collection
from contextvars import ContextVar
from itertools import islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS

_MOST_OBJECTS: Final = 50_000


class Move(NamedTuple):
    """The directory that a job was submitted from, and its counterpart on the host."""

    old: str
    new: str


moved: ContextVar[Move | None] = ContextVar("lakeshore_moved", default=None)
"""The move of the running job, if it is on the host of an agent."""


def relocate(fn: object, modules: Collection[str], move: Move) -> None:
    """Move the paths among the globals of the copies of `modules` that a function contains."""
    waiting = deque([fn])
    seen: set[int] = set()
    while modules and waiting and len(seen) < _MOST_OBJECTS:
        obj = waiting.popleft()
        if id(obj) in seen or _is_imported(obj):
            continue
        seen.add(id(obj))
        if _module_name(obj) in modules:
            _move_globals(obj, move)
        parts = islice(gc.get_referents(obj), _MOST_OBJECTS - len(waiting))
        waiting += [part for part in parts if type(part) not in ATOMS]


def _module_name(obj: Any) -> str | None:
    """Return the name of the module if an object looks like the globals of one."""
    if type(obj) is not dict:
        return None
    name = obj.get("__name__")
    return name if type(name) is str else None


def _is_imported(obj: Any) -> bool:
    """Return whether an object belongs to a module of this process, rather than to the job's pickle."""
    if issubclass(type(obj), type):
        return _globals_of(obj.__module__).get(obj.__name__) is obj
    if type(obj) is FunctionType:
        obj = obj.__globals__
    elif type(obj) is ModuleType:
        obj = vars(obj)
    name = _module_name(obj)
    return name is not None and _globals_of(name) is obj


def _globals_of(module: str) -> Any:
    return getattr(sys.modules.get(module), "__dict__", {})


def _move_globals(names: Any, move: Move) -> None:
    for name, value in list(names.items()):
        if type(value) is not str and not issubclass(type(value), PurePath):
            continue
        is_inside = f"{value}{os.sep}".startswith(f"{move.old}{os.sep}")
        if is_inside or name == "__file__":
            path = os.path.normpath(PurePath(move.new, os.path.relpath(value, move.old)))
            if str(value).endswith(os.sep):  # code may append a file name to it
                path += os.sep
            names[name] = type(value)(path)
