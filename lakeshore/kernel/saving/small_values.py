"""Recognize the small values that have not changed since the last save, so that their pickles can be reused.

A notebook collects hundreds of numbers, short lists and functions during a day. Each takes two picklers,
which cost far more than its bytes, and a cell may be waiting for the save.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import rebuild
from lakeshore.functions import deferred
from lakeshore.wire.parcel_records import Record

MOST_BYTES: Final = 16 << 10
_MOST_PARTS: Final = 500
# These are by `id`, since a metaclass may make a class unhashable.
_IMMUTABLE: Final = frozenset(map(id, (*ATOMS, CodeType)))
_BUILT_IN: Final = frozenset(map(id, (*ATOMS, list, tuple, dict, set)))


def identities(objects: Iterable[object]) -> list[int]:
    """Return numbers that tell living objects apart, as their ids do.

    Each call of `id` runs the kernel's audit hook. CPython's default hash is the address, with its bits
    rotated, and takes a quarter of that time.
    """
    return list(map(object.__hash__, objects))


class Outline(NamedTuple):
    """Determines the pickle of a value, as long as its immutable parts stay alive.

    Attributes
    ----------
    ids, identities : list of int
        The `id` of each part, and its equivalent that is faster to get.
    shape : list
        The class of each container or function among them, and the place at which its own parts end.
    """

    ids: list[int]
    identities: list[int]
    shape: list[tuple[type, int]]


class SmallValue(NamedTuple):
    """A value that consists of atoms, lists, tuples, dicts and the notebook's plain functions."""

    parts: list[Any]
    outline: Outline

    @classmethod
    def read(cls, value: object, namespace: dict[str, Any], known: Outline | None) -> SmallValue | None:
        """List the parts of a value. Return None if it has other ones or too many, as with a cycle.

        The outline of an unchanged value is the `known` object itself.
        """
        parts: list[Any] = [value]
        shape: list[tuple[type, int]] = []
        for part in parts:
            kind = type(part)
            if kind is float or kind is int or kind is str or part is None:  # most parts
                continue
            if kind is FunctionType and _is_plain(part, namespace):
                parts += _state_of(part)  # the list is the queue of the search
            elif (kind is list or kind is tuple or kind is dict) and len(part) < _MOST_PARTS:
                parts += [*part, *part.values()] if kind is dict else part
            elif id(kind) in _IMMUTABLE or id(part) in _BUILT_IN:
                continue
            else:
                return None
            if len(parts) > _MOST_PARTS:
                return None
            shape.append((kind, len(parts)))
        found = identities(parts)
        if known is not None and known.identities == found and known.shape == shape:
            return cls(parts, known)
        return cls(parts, Outline(list(map(id, parts)), found, shape))

    def immutable_parts(self) -> list[object]:
        """Return the parts that the outline identifies by their ids alone."""
        return [part for part in self.parts if id(type(part)) in _IMMUTABLE]

    def places_of(self, ids: Iterable[int]) -> list[int]:
        """Return the places of those of some objects that are parts."""
        places = {key: place for place, key in enumerate(self.outline.ids)}
        return [places[key] for key in ids if key in places]


def _is_plain(function: FunctionType, namespace: dict[str, Any]) -> bool:
    is_of_notebook = function.__globals__ is namespace and function.__module__ == "__main__"
    return is_of_notebook and not (function.__closure__ or vars(function) or deferred.generic_state(function))


def _state_of(function: FunctionType) -> list[object]:
    """Return all that `VariablePickler` writes for a plain function."""
    attributes = [getattr(function, name) for name in rebuild.FUNCTION_ATTRIBUTES]
    return [function.__code__, function.__name__, *attributes, *deferred.annotation_state(function).values()]


class Pickled(NamedTuple):
    """What a packer has made of a small value. It keeps no mutable object of the user alive.

    Attributes
    ----------
    pinned : list
        The immutable parts, so that no other object gets one of their ids.
    seen, numbered : list of int
        The places of the parts that its probe has seen, and of those that the pickle adds to the table.
    rank : int
        The number of all objects that the probe has seen, including temporary ones.
    references : list of int
        See `Packer.references`. They are all to the namespace.
    """

    outline: Outline
    pinned: list[object]
    seen: list[int]
    numbered: list[int]
    rank: int
    references: list[int]
    record: Record
    data: bytes


class KnownProbe:
    """Stands in for the `Probe` of an unchanged value, with the findings that a save uses."""

    arrays = ()
    left_behind = ()
    has_requests = False

    def __init__(self, value: SmallValue, pickled: Pickled) -> None:
        self.root = value.parts[0]
        self.seen = {value.outline.ids[place]: (place + 1, value.parts[place]) for place in pickled.seen}
        self.rank = pickled.rank
        self.bulks: dict[int, Any] = {}
