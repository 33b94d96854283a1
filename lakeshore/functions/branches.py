"""Finds the parts of a call that consist of many objects without being a long container, such as a tree."""

from __future__ import annotations

import functools
import gc
from collections.abc import Iterator
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.referents import referents_of
from lakeshore.analysis.search import DEFINITIONS
from lakeshore.functions import capture

_HEAVY_BYTES: Final = 64 * 1024
_OBJECT_BYTES: Final = 16
"""A guess at the pickled size of any object but a text."""
_MOST_EXAMINED: Final = 2000
_MOST_CHILDREN: Final = 64


def heavy_branches(value: object, budget: int = _MOST_EXAMINED) -> Iterator[object]:
    """Yield the innermost heavy objects in a value, so that the settings around them are left out."""
    children = _children(value)
    found = False
    if len(children) <= min(budget, _MOST_CHILDREN):
        for child in children:
            if type(child) is FunctionType or _is_heavy(child):
                for branch in heavy_branches(child, budget // (len(children) + 1)):
                    found = True
                    yield branch
    if not found and type(value) is not FunctionType:
        yield value


def _children(value: Any) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:
        return [each.value for each in capture.names_of(value)] if capture.travels(value) else []
    if kind is functools.partial:
        return [value.func, *value.args, *value.keywords.values()]
    if kind.__dictoffset__ and not issubclass(kind, (dict, list)):
        return list(vars(value).values())  # the ``__dict__`` itself may be copied when it is pickled
    return referents_of(kind, value)


def _is_heavy(value: object) -> bool:
    size_bytes = 0
    seen = set()
    left = [value]
    while left and size_bytes < _HEAVY_BYTES:
        obj: Any = left.pop()
        size_bytes += len(obj) if type(obj) in (str, bytes) else _OBJECT_BYTES
        if id(obj) not in seen and not issubclass(type(obj), DEFINITIONS):
            seen.add(id(obj))
            left += gc.get_referents(obj)
    return size_bytes >= _HEAVY_BYTES
