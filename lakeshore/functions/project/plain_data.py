"""Reads containers that hold only numbers, strings and other such containers.

Vocabularies and class weights are too long for a Python loop over their items in each submission. This module
therefore reads one level of nesting at a time, with the loops of built-in functions.
"""

from __future__ import annotations

import marshal
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Set as AbstractSet
from itertools import chain, compress
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS

MOST_ITEMS: Final = 250_000
"""The limit for the items of all containers in one value. A key and its value are one item."""
MOST_CHARACTERS: Final = 16_000_000
_MOST_LEVELS: Final = 20
_SMALL_PARTS: Final = 1000
_SMALL_CHARACTERS: Final = 1000

_DICTS: Final = frozenset({dict, defaultdict, OrderedDict, Counter})
_CONTAINERS: Final = _DICTS | {list, tuple, set, frozenset, deque}
_PLAIN: Final = _CONTAINERS | ATOMS
_CODES: Final = {kind: code for code, kind in enumerate(sorted(_PLAIN, key=repr))}


class PlainData(NamedTuple):
    """All parts of a container, including itself. `kinds` has the type of each, in the order of reading."""

    containers: list[Any]
    atoms: list[Any]
    kinds: list[type]

    def checksum(self) -> int:
        """Return a number that depends on the content, but not on the identities of the objects."""
        shape = bytes(map(_CODES.__getitem__, self.kinds))
        lengths = list(map(len, self.containers))
        # Later versions record which objects are shared: https://docs.python.org/3/library/marshal.html
        return zlib.crc32(marshal.dumps([shape, lengths, self.atoms], 2))


class PlainReader:
    """Reads the plain containers within one value, until they reach the limits together."""

    def __init__(self) -> None:
        self._items_left = MOST_ITEMS
        self._characters_left = MOST_CHARACTERS

    def read(self, value: object) -> PlainData | None:
        """Return the parts of a container, or None if it has other objects or is too large."""
        if type(value) not in _CONTAINERS:
            return None
        data = PlainData([], [], [type(value)])
        level = [value]
        for _ in range(_MOST_LEVELS):
            items = self._items_of(level)
            if items is None:
                return None
            data.containers.extend(level)
            data.atoms.extend(_among(items, ATOMS))
            data.kinds.extend(map(type, items))
            level = _among(items, _CONTAINERS)
            if not level:
                return data
        return None

    def _items_of(self, containers: list[Any]) -> list[Any] | None:
        """Return the items, keys and values of containers, if all of them are plain and within the limits."""
        n_items = sum(map(len, containers))
        if n_items > self._items_left:
            return None
        self._items_left -= n_items
        values = map(dict.values, _among(containers, _DICTS))
        try:
            items = list(chain.from_iterable(chain(containers, values)))
            if not _PLAIN.issuperset(map(type, items)):
                return None
        except (RuntimeError, TypeError):  # another thread is changing it, or a class is unhashable
            return None
        n_characters = sum(map(len, _among(items, {str, bytes})))
        if n_characters > self._characters_left:
            return None
        self._characters_left -= n_characters
        return items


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
