"""Digests by which a later kernel recognizes the inputs of a cell.

The same code gives an object other addresses, timings and orders of sets in each process. These digests leave
such noise out. They never decide whether a job has changed an object, and the noise is still sent.
"""

from __future__ import annotations

import datetime
import enum
import math
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations.features import Feature
from lakeshore.cells import arrays
from lakeshore.cells.bulks.columns import is_scalar
from lakeshore.cells.pickling.changes import try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table

_ADDRESSES: Final = range(1 << 32, 1 << 56, 8)


class Noise(NamedTuple):
    """An object in a reduction, and what the digest covers instead."""

    obj: object
    rest: object = None


NOISE: Final = Feature[Callable[[Any, Any], Iterator[Noise]]]("pickling")
"""By class, a function that yields the noise in an instance and its reduction. Anything else counts."""


class InputProbe(Probe):
    """A probe whose digest is equal for the values that the same code computes in two processes."""

    def __init__(self, table: Table, anchors: arrays.Anchors, limit: float = math.inf) -> None:
        super().__init__(table, anchors, limit, blake3())
        self._noise: dict[int, Noise] = {}
        self._large_numbers: list[int] = []

    @property
    def digest(self) -> bytes:
        """The digest, in which the `id` of an object of the value counts as that object's index."""
        if not self._large_numbers:
            return super().digest
        numbers = [-self.seen[n][0] if self._is_address(n) else n for n in self._large_numbers]
        return blake3(super().digest + repr(numbers).encode()).digest(16)

    def _is_address(self, number: int) -> bool:
        return number in self.seen and self.seen[number][0] > 0  # the parts of a bulk have no index

    def persistent_id(self, obj: Any) -> object:
        """Return a placeholder for noise, or else that of any probe."""
        if self._noise and id(obj) in self._noise:
            return self._without_noise(obj)
        kind = type(obj)
        if kind is int:
            if obj not in _ADDRESSES:
                return None
            self._large_numbers.append(obj)  # an object with this address may come later
            return "large number"
        known = Probe.persistent_id(self, obj)  # `super` costs more, and this runs for each object
        if known is None and (kind is set or kind is frozenset):
            return _in_order(obj)
        return known

    def _without_noise(self, obj: Any) -> object:
        is_new = id(obj) not in self.seen
        super().persistent_id(obj)  # it is still sent, and gets a number
        if is_new and arrays.is_array(obj):
            self.arrays.append(obj)
        return "noise", self._noise[id(obj)].rest

    def reducer_override(self, obj: Any) -> Any:
        """Return the parts of `obj`, and note the noise among them."""
        reduced = super().reducer_override(obj)
        find = NOISE.for_class(type(obj))
        if find is None:
            return reduced
        if reduced is NotImplemented:
            reduced = obj.__reduce_ex__(5)
        self._noise.update((id(noise.obj), noise) for noise in find(obj, reduced))
        return reduced


def input_digest(value: object, namespace: dict[str, Any]) -> bytes | None:
    """Return the digest of a value, or None if it cannot be pickled."""
    reader = InputProbe(Table(namespace), arrays.Anchors())
    return reader.digest if try_to_read(reader, value) else None


def _in_order(items: set[Any] | frozenset[Any]) -> tuple[Any, ...] | None:
    """Return the sorted items of a set, or None if the numbers of their objects depend on their order."""
    own_classes: set[type] = set()

    def key_of(item: Any) -> str:
        kind = type(item)
        if kind in ATOMS or is_scalar(kind):
            return repr(item)
        if kind is frozenset:
            return repr(sorted(map(key_of, item)))
        if kind is tuple:
            return repr(tuple(map(key_of, item)))
        if not names_installed_module(getattr(kind, "__module__", "")):
            own_classes.add(kind)
        if issubclass(kind, tuple) and not kind.__dictoffset__:
            return kind.__name__ + key_of(tuple(item))
        if issubclass(kind, (enum.Enum, datetime.date)):
            return repr(item)
        raise TypeError

    try:
        ordered = sorted(items, key=key_of)
    except TypeError:
        return None
    if len(own_classes) > 1:
        return None
    return type(items).__name__, *ordered
