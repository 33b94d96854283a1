"""Caches the serialized form of by-value functions for as long as nothing that they capture changes.

A function is cached only if it captures nothing but constants, and functions, classes and modules. A captured
list, instance or locally defined class may have been mutated, so such a function is pickled every time.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Iterable
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from cloudpickle import cloudpickle as engine

from lakeshore.analysis.bytecode import globals_captured
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import caching
from lakeshore.base.locks import Lock
from lakeshore.functions.source import extra_globals

MOST: Final = 64
"""The maximum number of cached functions."""
MOST_BYTES: Final = 64 * 1024
"""The maximum size of a cached pickle."""

_CONSTANT: Final = ATOMS | {CodeType}
_ABSENT: Final = "absent"
_BY_NAME: Final = (FunctionType, BuiltinFunctionType, ModuleType, type)


class Known(NamedTuple):
    """A description, what it was made from and, for a plain call, what the function `uses`."""

    uses: Any
    described: dict[str, Any]
    functions: list[tuple[FunctionType, tuple[str, ...]]]  # with the globals that each one uses
    parts: list[Any]  # everything that they capture; the references prevent ids from being reused
    modules: int  # the size of `sys.modules`, because a pickle lists the imported submodules that it uses


_known: dict[int, Known] = {}
_lock = Lock()


def look_up(body: object) -> Known | None:
    """Return the cached description of a function, or None if there is none or the function has changed."""
    known = _known.get(id(body))
    if known is None or known.modules != len(sys.modules):
        return None
    parts = _parts(known.functions)
    same = len(parts) == len(known.parts) and all(map(operator.is_, parts, known.parts))
    return known if same else None


def keep(body: object, described: dict[str, Any], functions: Iterable[FunctionType], uses: object) -> None:
    """Cache a description, unless the functions capture something whose changes cannot be detected."""
    if len(described["blob"]) > MOST_BYTES:
        return
    used = [(function, tuple(_globals_of(function))) for function in functions]
    parts = _parts(used)
    if not used or used[0][0] is not body or not all(map(_is_fixed, parts)):
        return
    with _lock:
        known = Known(uses, described, used, parts, len(sys.modules))
        caching.remember(_known, id(body), known, most=MOST)


def _globals_of(function: FunctionType) -> set[str]:
    return {*globals_captured(function.__code__), *extra_globals(function)}


def _parts(functions: list[tuple[FunctionType, tuple[str, ...]]]) -> list[Any]:
    """Return the code, attributes and captured values of the functions, in a fixed order."""
    parts: list[Any] = [len(engine._PICKLE_BY_VALUE_MODULES)]
    for function, names in functions:
        parts += (function, function.__code__, function.__name__, function.__qualname__, function.__module__)
        parts += (function.__doc__, *(function.__defaults__ or ()))
        for table in (function.__kwdefaults__, function.__dict__):
            if table:
                parts += table
                parts += table.values()
        for cell in function.__closure__ or ():
            try:
                parts.append(cell.cell_contents)
            except ValueError:  # an empty cell
                parts.append(_ABSENT)
        space = function.__globals__
        parts += [space.get(name, _ABSENT) for name in names]
    return parts


def _is_fixed(part: object) -> bool:
    if type(part) is tuple:
        return all(map(_is_fixed, part))
    return type(part) in _CONSTANT or isinstance(part, _BY_NAME)
