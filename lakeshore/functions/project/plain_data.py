"""Finds the containers within a value that holds only numbers, strings and other such containers.

Vocabularies and class weights are too long for a Python loop over their items in each submission. This module
therefore reads one level of nesting at a time, with the loops of built-in functions.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Set as AbstractSet
from itertools import chain, compress
from pathlib import PurePath
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS

MOST_ITEMS: Final = 250_000
"""A `Watch` keeps a copy of this many items of one value. It compares further ones by their fingerprint."""
_MOST_LEVELS: Final = 20
_SMALL_PARTS: Final = 1000
_SMALL_CHARACTERS: Final = 1000

_DICTS: Final = frozenset({dict, defaultdict, OrderedDict, Counter})
_CONTAINERS: Final = _DICTS | {list, tuple, set, frozenset, deque}
_PLAIN: Final = _CONTAINERS | ATOMS


class PlainReader:
    """Reads the plain containers within one value, until they reach the limit together."""

    def __init__(self) -> None:
        self._items_left = MOST_ITEMS

    def read(self, value: object) -> list[Any] | None:
        """Return a container and those within it, or None if it has other objects or is too large."""
        if type(value) not in _CONTAINERS:
            return None
        containers = []
        level = [value]
        for _ in range(_MOST_LEVELS):
            items = self._items_of(level)
            if items is None:
                return None
            containers += level
            level = _among(items, _CONTAINERS)
            if not level:
                return containers
        return None

    def _items_of(self, containers: list[Any]) -> list[Any] | None:
        """Return the items, keys and values of containers, if all of them are plain and within the limit."""
        n_items = sum(map(len, containers))
        if n_items > self._items_left:
            return None
        self._items_left -= n_items
        values = map(dict.values, _among(containers, _DICTS))
        try:
            items = list(chain.from_iterable(chain(containers, values)))
            return items if _PLAIN.issuperset(map(type, items)) else None
        except (RuntimeError, TypeError):  # another thread is changing it, or a class is unhashable
            return None


def is_small_data(value: object) -> bool:
    """Return whether a value consists of a few numbers, strings and paths in built-in containers."""
    parts: list[Any] = [value]
    for part in parts:  # the list grows in this loop
        kind = type(part)
        if kind in (tuple, list, set, frozenset, dict):
            if len(parts) + len(part) > _SMALL_PARTS:
                return False
            parts += [*part, *part.values()] if kind is dict else part
        elif kind in (str, bytes):
            if len(part) > _SMALL_CHARACTERS:
                return False
        elif kind not in ATOMS and not issubclass(kind, PurePath):
            return False
    return True


def _among(values: list[Any], kinds: AbstractSet[type]) -> list[Any]:
    return list(compress(values, map(kinds.__contains__, map(type, values))))
