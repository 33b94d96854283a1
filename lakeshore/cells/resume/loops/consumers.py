"""`Feed`: the loop of a function that reads an iterator, such as `list`, `sum` or `str.join`.

The frame of such a function cannot be saved. A resumed statement calls it again, and gives it the finished
items before the others.
"""

from __future__ import annotations

import collections
import enum
import io
import itertools
import math
import sys
import time
from collections.abc import Iterable, Iterator
from types import BuiltinMethodType
from typing import Any, Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.primitives import ATOMS, FROZEN_DICT
from lakeshore.base.integrations import libraries, registry
from lakeshore.cells.pickling.picklers import probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.loops.base import COLLECTORS, LEAST_SECONDS, Loop, Pulse
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.pace import SHARE
from lakeshore.cells.resume.started import Started

_MOST_BYTES: Final = 64 << 20
"""How much memory the items may take that the function itself would have freed."""


class Use(enum.Enum):
    """What a function does with each item."""

    COLLECTS = "It only keeps the item, until it has all of them."
    REDUCES = "It computes with the item, which must therefore not have changed when it is given again."
    APPLIES = "Nothing of the item remains in its frame, so the item is not given again."


_FUNCTIONS: Final[dict[Any, Use]] = {
    **dict.fromkeys([list, tuple, sorted, dict, *FROZEN_DICT, collections.OrderedDict], Use.COLLECTS),
    **dict.fromkeys([sum, min, max, set, frozenset, collections.Counter, math.fsum, math.prod], Use.REDUCES),
    **dict.fromkeys([any, all], Use.APPLIES),
}
_BY_ID: Final = {id(function): use for function, use in _FUNCTIONS.items()}
_METHODS: Final[dict[tuple[type, str], Use]] = {
    (str, "join"): Use.COLLECTS,
    (bytes, "join"): Use.COLLECTS,
    (list, "extend"): Use.APPLIES,
    (dict, "update"): Use.APPLIES,
    (set, "update"): Use.APPLIES,
    (io.TextIOWrapper, "writelines"): Use.APPLIES,
}


def use_of(function: Any, items: object) -> Use | None:
    """Return how a function reads its first argument, or None if that is unknown or computes nothing."""
    is_lazy = hasattr(type(items), "__next__") or libraries.is_active_bar(items)
    if not is_lazy or hasattr(type(items), "keys") or issubclass(type(items), io.IOBase):
        return None
    if id(function) in _BY_ID:
        return _BY_ID[id(function)]
    if type(function) is BuiltinMethodType and (type(function.__self__), function.__name__) in _METHODS:
        return _METHODS[type(function.__self__), function.__name__]
    if type(items).__module__ != "builtins":  # a library may treat other iterators specially
        return None
    averages = [("statistics", name) for name in ("mean", "fmean", "median")]
    for module, name in (*averages, *COLLECTORS.with_modules(registry.imported())):
        if namespace_of(sys.modules.get(module)).get(name) is function:
            return Use.COLLECTS
    return None


class Feed(Loop):
    """An iterator, and those of its items that the function would need again."""

    pulse: Pulse

    def __init__(self, use: Use, items: Iterable[Any], namespace: dict[str, Any]) -> None:
        self._use = use
        self.iterator = iter(items)
        self._namespace = namespace
        self._done: list[Any] = []
        self._digests: dict[int, bytes] = {}  # of the mutable items that were reduced, by index
        self._size_bytes = 0
        self._spent = 0.0
        self._has_given_up = False

    def __getstate__(self) -> dict[str, Any]:
        for index, digest in self._digests.items():
            if probe(self._done[index], Table(self._namespace)).digest != digest:
                raise Obstacle("an item has changed since it was used. Write the statement as a `for` loop")
        return vars(self) | {"_spent": 0.0}

    def items(self) -> Iterator[Any]:
        """Return all items that the function must get, with a save point before each new one."""
        return itertools.chain.from_iterable(self._phases())

    def _phases(self) -> Iterator[Iterable[Any]]:
        yield self._done.copy()
        yield map(self._keep, self._ticks(), Started(self.iterator))
        self._done = []
        if self._has_given_up:
            yield Started(self.iterator)

    def _ticks(self) -> Iterator[None]:
        while not self._has_given_up and not self.pulse.finds_cheap():
            self.pulse.offer()
            yield
        self._has_given_up = True

    def _keep(self, _: None, item: Any) -> Any:
        self.n_done += 1
        if self._use is Use.REDUCES:
            self._measure(item)
        if self._use is not Use.APPLIES:
            self._done.append(item)
        return item

    def _measure(self, item: object) -> None:
        if type(item) in ATOMS:
            self._size_bytes += sys.getsizeof(item)
            self._has_given_up = self._size_bytes > _MOST_BYTES
            return
        began = time.thread_time()
        try:
            read = probe(item, Table(self._namespace), limit=_MOST_BYTES - self._size_bytes)
        except Exception:  # noqa: BLE001 - it is too large, or a user's object has raised
            self._has_given_up = True
            return
        self._digests[len(self._done)] = read.digest
        self._size_bytes += read.size
        if len(self._digests) > 1:  # the first one may have loaded an integration
            self._spent += time.thread_time() - began
        self._has_given_up = self._spent > LEAST_SECONDS / 2 + SHARE * self.pulse.elapsed()
