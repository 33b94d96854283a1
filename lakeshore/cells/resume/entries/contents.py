"""Read and replace what a plain object contains, without copying the objects within it."""

from __future__ import annotations

import contextlib
import logging
import operator
from collections import deque
from collections.abc import Container, Iterable, Iterator
from itertools import chain
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from lakeshore.analysis.parts import container_base, instance_dict, slots_of
from lakeshore.cells import rebuild
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.updates import set_items

_MUTABLE: Final = (dict, list, set, deque)
_SHARED: Final = (type, ModuleType, FunctionType, logging.Logger)
"""Each process has its own instances of these, which lead to the state of the whole process."""
_table: Final = Table({})


class Contents(NamedTuple):
    """The items and the attributes of an object. Snapshots contain the name of this class.

    The items of a dict are its keys, each followed by its value.
    """

    items: list[Any]
    attributes: dict[str, Any]

    @classmethod
    def of(cls, obj: Any) -> Contents:
        """Return what an object contains now."""
        base = container_base(type(obj))
        items: list[Any] = []
        if type(obj) is CellType:
            with contextlib.suppress(ValueError):  # it is empty
                items = [obj.cell_contents]
        elif base is not None:
            items = list(
                chain.from_iterable(base.items(obj)) if hasattr(base, "items") else base.__iter__(obj)
            )
        return cls(items, dict(instance_dict(obj)))

    @property
    def parts(self) -> list[Any]:
        """All objects within it, and the names of the attributes."""
        return [*self.items, *chain.from_iterable(self.attributes.items())]

    def is_in(self, obj: object) -> bool:
        """Return whether an object still contains these very objects."""
        before = self.parts
        now = Contents.of(obj).parts
        return len(before) == len(now) and all(map(operator.is_, before, now))

    def put_into(self, obj: Any) -> None:
        """Replace what an object contains."""
        if self.is_in(obj):
            return
        if type(obj) is CellType:
            rebuild.set_cell(obj, self.items)
        elif isinstance(obj, dict):
            set_items(obj, zip(self.items[::2], self.items[1::2], strict=True))
        elif isinstance(obj, _MUTABLE):
            set_items(obj, self.items)
        attributes = instance_dict(obj)
        if attributes is not obj:
            attributes.clear()
            attributes.update(self.attributes)


def is_constant(obj: object) -> bool:
    """Return whether an object cannot change, or belongs to the process. A tuple's items may change."""
    kind = type(obj)
    return issubclass(kind, _SHARED) or (_table.is_constant(kind) and container_base(kind) is None)


def is_plain(obj: object) -> bool:
    """Return whether the `Contents` of an object are all of its state."""
    kind: Any = type(obj)
    if kind is CellType or kind is SimpleNamespace or container_base(kind) is not None:
        return True
    # A base that is written in C has a `__new__` of its own.
    has_compiled_base = any(type(vars(base).get("__new__")) is type(len) for base in kind.__mro__[:-1])
    return bool(kind.__dictoffset__) and not has_compiled_base and not slots_of(obj)


def size_of(obj: object) -> int:
    """Return the number of items in a container, and otherwise 0."""
    base = container_base(type(obj))
    return 0 if base is None else int(base.__len__(obj))


def walk(roots: Iterable[Any], known: Container[int], levels: int, most_items: int) -> Iterator[Any]:
    """Yield objects and those within them, in an order that depends only on their shape.

    The search does not enter constants, objects whose `id` is `known`, or containers with many items.
    """
    waiting = deque((root, 1) for root in roots)
    seen = {}  # it keeps the objects alive, so that no other gets their `id`
    while waiting:
        obj, level = waiting.popleft()
        if id(obj) in known or id(obj) in seen:
            continue
        yield obj
        if is_constant(obj):
            continue
        seen[id(obj)] = obj
        if level < levels and is_plain(obj) and size_of(obj) <= most_items:
            waiting.extend((part, level + 1) for part in Contents.of(obj).parts)
