"""Measure a value, or notice a change to it, faster than the hash of stored digests can."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import Any, Final

import xxhash

from lakeshore.cells.arrays import Anchors
from lakeshore.cells.pickling.picklers import Hasher, Probe
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.table import Table

LEAST_REUSED: Final = 1000


class NoHash:
    """Ignores the bytes, for a probe that only finds the size and the parts of a value."""

    def update(self, data: object, /) -> None:
        """Do nothing."""

    def digest(self) -> bytes:
        """Return no bytes."""
        return b""


class PartsProbe(Probe):
    """Finds the parts of a value and about its size, without reading the values of `earlier` probes again.

    A figure has thousands of objects, and each of its axes leads to all of them.
    """

    def __init__(self, table: Table, anchors: Anchors, earlier: Iterable[Probe]) -> None:
        super().__init__(table, anchors, hasher=NoHash())
        large = (each for each in earlier if len(each.seen) >= LEAST_REUSED and not each.bulks)
        # A reducer may treat a variable's value differently from a part.
        self._earlier = {id(each.root): each for each in large if not REDUCERS.for_class(type(each.root))}

    def reducer_override(self, obj: Any) -> Any:
        """Take over the findings for the value of an earlier probe."""
        other = self._earlier.pop(id(obj), None) if self._earlier and not self.bulks else None
        if other is None:
            return super().reducer_override(obj)
        self.seen |= other.seen
        self.arrays += other.arrays
        self.numbered |= other.numbered
        self.codes |= other.codes
        self.modules |= other.modules
        self.used |= other.used
        self.files |= other.files
        self.by_value |= other.by_value
        self.left_behind |= other.left_behind
        self._hash.count(other.size)
        self._earlier = {}  # they may overlap with this one, so that their sizes would count twice
        return tuple, ()


def fast_hash() -> Hasher:
    """Return a hasher that notices changes at the speed of the memory. It does not resist an attacker."""
    return xxhash.xxh3_128()


def try_to_read(reader: Probe, value: object) -> bool:
    """Probe a value without showing warnings, and return whether it can be pickled."""
    with warnings.catch_warnings(action="ignore"):
        return reader.try_dump(value)


def fast_digest(value: object, namespace: dict[str, Any]) -> bytes | None:
    """Return a digest of a value with `fast_hash`, or None if the value cannot be pickled."""
    reader = Probe(Table(namespace), Anchors(), hasher=fast_hash())
    return reader.digest if try_to_read(reader, value) else None
