"""Leave out the largest parts of a value that cannot be stored whole, and name them."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import pickle
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from lakeshore.base import panics
from lakeshore.base.text import size, some
from lakeshore.functions.pickler import ByteCounter, size_of

_MOST_ITEMS: Final = 1000
"""A container with more items is kept or left out as a whole."""
_MOST_LEVELS: Final = 8
_MOST_REPEATED: Final = 10_000
"""After this many items of repeated containers, each further repetition is kept or left out as a whole."""
_LEAST_BYTES: Final = 256
_MOST_NAMED: Final = 5


class Rest(NamedTuple):
    """A value with a placeholder string for each `missing` part, such as ``result['weights'] (4.0 GiB)``."""

    value: Any
    missing: list[str]

    def named(self) -> str:
        """Return the missing parts as a phrase."""
        return some(self.missing, _MOST_NAMED)


class _Visits:
    """Limits the work on objects that several containers refer to, as in a graph.

    The nodes keep the objects alive, so their ids stay unique.
    """

    def __init__(self) -> None:
        self._opened: set[int] = set()
        self._n_repeated = 0
        self._sizes: dict[int, int] = {}

    def items(self, value: Any) -> list[tuple[Any, str, Any]]:
        is_repeated = id(value) in self._opened
        if is_repeated and self._n_repeated > _MOST_REPEATED:
            return []
        self._opened.add(id(value))
        items = _items(value)
        if is_repeated:
            self._n_repeated += len(items)
        return items

    def size_of(self, value: Any) -> int:
        if id(value) not in self._sizes:
            self._sizes[id(value)] = _size_of(value)
        return self._sizes[id(value)]


class _Node:
    """A part of a value, with its size and, if it can be rebuilt from them, its own parts."""

    def __init__(self, value: Any, path: str, level: int, visits: _Visits) -> None:
        self.value = value
        self.path = path
        self.parts: dict[Any, _Node] = {}
        if level < _MOST_LEVELS:
            for key, step, item in visits.items(value):
                self.parts[key] = _Node(item, path + step, level + 1, visits)
        self.size_bytes: int = sum(part.size_bytes for part in self.parts.values()) or visits.size_of(value)

    def leaves(self) -> Iterator[_Node]:
        if not self.parts:
            yield self
        for part in self.parts.values():
            yield from part.leaves()

    def without(self, dropped: set[_Node], missing: list[str]) -> Any:
        """Return the value without some leaves, and add their names to `missing`."""
        if dropped.isdisjoint(self.leaves()):
            return self.value
        if dropped.issuperset(self.leaves()):
            missing.append(f"{self.path} ({size(self.size_bytes)})")
            return f"<not stored: {type(self.value).__qualname__}, {size(self.size_bytes)}>"
        return _rebuilt(self.value, {key: part.without(dropped, missing) for key, part in self.parts.items()})


def smaller_versions(value: Any, name: str) -> Iterator[Rest]:
    """Yield versions of a value, each at most half as large as the one before, while any part is left."""
    root = _Node(value, name, 0, _Visits())
    kept = sorted(root.leaves(), key=lambda leaf: leaf.size_bytes)
    dropped: set[_Node] = set()
    total = root.size_bytes
    while total > _LEAST_BYTES:
        room = total // 2
        while kept and total > room:
            total -= kept[-1].size_bytes
            dropped.add(kept.pop())
        if not kept:
            return
        missing: list[str] = []
        yield Rest(root.without(dropped, missing), missing)


def _items(value: Any) -> list[tuple[Any, str, Any]]:
    """Return the key, the step in a path and the value of each item of a container."""
    with contextlib.suppress(Exception):  # a user's class may raise anything
        if isinstance(value, dict) and len(value) <= _MOST_ITEMS:
            return [(key, f"[{key!r:.60}]", item) for key, item in value.items()]
        if isinstance(value, (list, tuple)) and len(value) <= _MOST_ITEMS:
            return [(index, f"[{index}]", item) for index, item in enumerate(value)]
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            names = [field.name for field in dataclasses.fields(value)]
            return [(name, f".{name}", getattr(value, name)) for name in names]
        if type(value) is SimpleNamespace:
            return [(name, f".{name}", item) for name, item in vars(value).items()]
    return []


def _rebuilt(value: Any, items: dict[Any, Any]) -> Any:
    """Return a container like `value` with other items, or a plain one if its class does not allow that."""
    if isinstance(value, (list, tuple)):
        with contextlib.suppress(Exception):  # a user's class may raise anything
            return getattr(value, "_make", type(value))(items.values())
        return list(items.values())
    with contextlib.suppress(Exception):  # as above
        rebuilt = copy.copy(value)
        for key, item in items.items():
            if isinstance(value, dict):
                rebuilt[key] = item
            else:
                object.__setattr__(rebuilt, key, item)  # it may be frozen
        return rebuilt
    return items


def _size_of(value: Any) -> int:
    with contextlib.suppress(Exception):  # most values are neither arrays nor tensors
        if not getattr(value.dtype, "hasobject", False):
            return int(value.nbytes)
    counter = ByteCounter()
    # it may refer to a class that only cloudpickle can send
    with contextlib.suppress(Exception), panics.AsErrors():
        pickle.dump(value, counter, protocol=5)
        return counter.size
    return size_of(value)
