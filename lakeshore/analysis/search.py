"""`Search`: find the objects that values contain, without calling any of their methods.

It follows the references that the garbage collector knows, so it does not matter how an object is held.
Plain cells wait for it, so it handles all objects of one class and depth together.
"""

from __future__ import annotations

import contextlib
import gc
import math
import sys
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import chain, islice, repeat
from types import CodeType, FrameType, FunctionType, ModuleType, TracebackType
from typing import Any, Final

from lakeshore.analysis.lazy_imports import LAZY_IMPORT
from lakeshore.analysis.modules import is_own, is_users_module, namespace_of
from lakeshore.analysis.parts import (
    CONTENTS,
    MAPPINGS,
    attributes_of_class,
    container_base,
    instance_dict,
    slots_of,
)
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.referents import referents_of

DEFINITIONS: Final = (FunctionType, type, ModuleType)
_NEVER_ENTERED: Final = (CodeType, FrameType, TracebackType, *filter(None, [LAZY_IMPORT]))
_ITEMS_PER_OBJECT: Final = 5
"""This many references, such as the numbers in a list, count as one object."""
_SHORT: Final = 64
"""The items of a longer container wait for all other objects, so that data does not hide a callback."""


class Search:
    """A search that finds each object once. It omits `ATOMS`, such as numbers and strings.

    Parameters
    ----------
    limit : float
        Roughly how many objects each call of `through` or `by_class` may find.
    most_items : int, optional
        With a limit, how many items of each container are examined. By default, all are if they may fit.
    code : callable
        Returns what to follow in a function, a class or a module, since these can lead to everything.
    skips : callable
        Returns whether the search stops at the instances of a class. It still finds their ``__wrapped__``.
    ends : container of int
        The `id` of each object that is found, but not entered.
    without : iterable
        The objects that are not even found.
    follows_links : bool
        Whether a weak reference leads to its target, and a view to the array that owns its memory.

    Attributes
    ----------
    is_complete : bool
        False once anything has been left out because of the limit, or of a change by another thread.
    """

    def __init__(
        self,
        limit: float = math.inf,
        *,
        most_items: int | None = None,
        code: Callable[[Any], list[Any]] = lambda _: [],
        skips: Callable[[type], bool] = lambda _: False,
        ends: Container[int] = (),
        without: Iterable[object] = (),
        follows_links: bool = False,
    ) -> None:
        self.is_complete = True
        self._limit = limit
        self._most_items = most_items
        self._code = code
        self._skips = skips
        self._ends = ends
        self._follows_links = follows_links
        self._seen = {id(obj): obj for obj in without}  # the references prevent the ids from being reused
        self._postponed: deque[Iterator[Any]] = deque()

    def through(self, values: Iterable[Any]) -> Iterator[Any]:
        """Yield values and the objects within them. An object comes after one that holds it."""
        return chain.from_iterable(objects for _, objects in self.by_class(values))

    def by_class(self, values: Iterable[Any]) -> Iterator[tuple[type, list[Any]]]:
        """Yield the same objects as `through` in lists, each with the class of all its objects."""
        room = self._limit
        n_items = _SHORT
        level = list(values)
        while (level or self._postponed) and room > 0:
            if not level:
                level = self._next_items(n_items, room * _ITEMS_PER_OBJECT)
                n_items = math.ceil(min(2 * n_items, room))
            groups = self._new_objects(level, room)
            room -= len(level) / _ITEMS_PER_OBJECT + sum(map(len, groups))
            level = []
            for objects in groups:
                kind = type(objects[0])
                yield kind, objects
                entered = [obj for obj in objects if id(obj) not in self._ends] if self._ends else objects
                level += self.parts_of(kind, entered)
        if level or self._postponed:
            self.is_complete = False
            self._postponed.clear()

    def _new_objects(self, level: list[Any], room: float) -> list[list[Any]]:
        """Return the objects of a level that have not been found yet, grouped by their class."""
        seen = self._seen
        most_seen = len(seen) + room
        groups: dict[int, list[Any]] = {}
        last_kind = None
        for obj in level:
            # Each call of `id` runs the audit hooks, so the most common cases do without it.
            kind = type(obj)
            if kind is float or kind is int or kind is str or (type(kind) is type and kind in ATOMS):
                continue
            key = id(obj)
            if key in seen:
                continue
            if len(seen) >= most_seen:
                self.is_complete = False
                break
            if kind is not last_kind:
                last_kind = kind
                group = groups.setdefault(id(kind), [])  # hashing a class would call its metaclass
            seen[key] = obj
            group.append(obj)
        return list(groups.values())

    def parts_of(self, kind: type, objects: list[Any]) -> Iterable[Any]:
        """Return what some instances of a class refer to. With a limit, long containers are postponed."""
        if issubclass(kind, DEFINITIONS):
            return chain.from_iterable(map(self._code, objects))
        if issubclass(kind, _NEVER_ENTERED) or self._skips(kind):
            return [instance_dict(obj).get("__wrapped__") for obj in filter(callable, objects)]
        base = container_base(kind)
        if base is not None:
            return self._parts_of_containers(base, objects)
        parts = referents_of(kind, *objects)
        if objects and is_users_module(attributes_of_class(kind).get("__module__")):
            parts.append(kind)  # a base that is written in C may not report it
        contents = CONTENTS.for_class(kind)
        if contents and contents.items:
            for items in map(contents.items, objects):
                parts += self._now_or_later(iter(items), len(items))
        if self._follows_links:
            if contents and contents.owner:
                parts += map(contents.owner, objects)
            elif issubclass(kind, (weakref.ref, *weakref.ProxyTypes)):
                parts += map(_target_of, objects)
        return parts

    def _parts_of_containers(self, base: Any, containers: list[Any]) -> list[Any]:
        if base is dict and any(map(dict.__contains__, containers, repeat("__name__"))):
            containers = list(filter(self._may_enter, containers))
        if self._limit == math.inf or max(map(base.__len__, containers), default=0) <= _SHORT:
            return _referents(base, containers)
        parts = []
        for container in containers:
            length = base.__len__(container)
            if length <= _SHORT:
                parts += _referents(base, [container])
                continue
            if base in MAPPINGS:
                parts += self._now_or_later(iter(base.values(container)), length)
            parts += self._now_or_later(base.__iter__(container), length)
            if type(container) is not base:
                parts += [type(container), *instance_dict(container).values(), *slots_of(container).values()]
        return parts

    def _may_enter(self, names: dict[Any, Any]) -> bool:
        """Return False for the globals of the notebook or of a library, unless `code` enters that module."""
        name = dict.get(names, "__name__")
        module = sys.modules.get(name) if type(name) is str else None
        return namespace_of(module) is not names or is_own(module) or bool(self._code(module))

    def _now_or_later(self, items: Iterator[Any], length: int) -> Iterable[Any]:
        """Return the items of a container, or postpone them."""
        if length <= _SHORT or self._limit == math.inf:
            return items
        if length > (self._most_items or self._limit * _ITEMS_PER_OBJECT):
            self.is_complete = False
            items = islice(items, self._most_items or math.ceil(self._limit / 10))  # a sample is enough
        self._postponed.append(items)
        return ()

    def _next_items(self, n_each: int, n_total: float) -> list[Any]:
        """Take some items from each postponed container in turn."""
        taken: list[Any] = []
        for _ in range(len(self._postponed)):
            items = self._postponed.popleft()
            n_before = len(taken)
            try:
                taken += islice(items, n_each)
            except RuntimeError:  # another thread has changed the container
                self.is_complete = False
            if len(taken) == n_before + n_each:
                self._postponed.append(items)
            if len(taken) >= n_total:
                break
        return taken


def _referents(base: type, containers: list[Any]) -> list[Any]:
    parts = gc.get_referents(*containers)
    if sys.version_info >= (3, 13) and base is dict:  # only an instance reports the values of its `__dict__`
        parts += chain.from_iterable(map(dict.values, containers))
    return parts


def _target_of(reference: Any) -> object:
    if issubclass(type(reference), weakref.ref):
        return weakref.ref.__call__(reference)
    with contextlib.suppress(Exception):  # the target is gone
        return reference.__repr__.__self__  # a proxy offers no other way to it
    return None
