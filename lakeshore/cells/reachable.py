"""Follow the references between objects as the garbage collector knows them, without running their code."""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections.abc import Container, Iterable, Iterator
from types import CodeType, FrameType, FunctionType, ModuleType, TracebackType
from typing import Any, Final

from lakeshore.analysis.modules import loaded_class
from lakeshore.analysis.primitives import ATOMS

MOST_SEARCHED: Final = 100_000
"""The default for the maximum number of objects that a search visits."""
_LEADING_EVERYWHERE: Final = (ModuleType, FrameType, TracebackType)
_CONTAINERS: Final = frozenset({list, tuple, dict, set})


def parts_of(
    values: Iterable[Any], namespace: dict[str, Any], ends: Container[int] = (), most: float = MOST_SEARCHED
) -> Iterator[Any]:
    """Yield values and the objects in them, nearest first.

    The search does not enter modules, frames, the notebook's `namespace`, or the classes of libraries,
    because they lead to everything. Nor does it enter the objects whose `id` is in `ends`.
    """
    seen = {id(namespace)}
    level = list(values)
    while level:
        below = []
        for obj in level:
            if type(obj) in ATOMS or id(obj) in seen:
                continue
            if len(seen) > most:
                return
            seen.add(id(obj))
            yield obj
            if id(obj) not in ends and not _leads_everywhere(obj):
                below += referents(obj)
        level = below


def _leads_everywhere(obj: Any) -> bool:
    kind = type(obj)
    if issubclass(kind, type):
        return bool(vars(obj).get("__module__") != "__main__")
    return issubclass(kind, _LEADING_EVERYWHERE)


def referents(obj: Any) -> list[Any]:
    """Return the objects that an object refers to directly, without the globals of a function."""
    kind = type(obj)
    if kind is FunctionType:
        return [obj.__closure__, obj.__defaults__, obj.__kwdefaults__, obj.__dict__ or None]
    found = gc.get_referents(obj)
    if issubclass(kind, weakref.ref):
        found.append(weakref.ref.__call__(obj))
    elif kind in weakref.ProxyTypes:
        with contextlib.suppress(Exception):  # its target is gone
            found.append(obj.__repr__.__self__)
    # The garbage collector knows neither the array that a view belongs to, nor the items of an array.
    ndarray: Any = loaded_class("numpy", "ndarray") if kind not in _CONTAINERS else None
    if ndarray is not None and issubclass(kind, ndarray):
        found.append(ndarray.base.__get__(obj))
        if ndarray.dtype.__get__(obj).hasobject:
            found += ndarray.view(obj, ndarray).ravel().tolist()
    return found


def notebook_code(obj: Any, namespace: dict[str, Any]) -> list[CodeType]:
    """Return the code of an object that is one of the notebook's functions, as a list of at most one item."""
    if type(obj) is FunctionType and obj.__globals__ is namespace:
        return [obj.__code__]
    return []
