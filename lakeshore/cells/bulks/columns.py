"""Go through a container level by level, with one built-in call for all objects of a type in a level."""

from __future__ import annotations

import collections
import ctypes
import datetime
import decimal
import operator
import pathlib
import zoneinfo
from collections.abc import Callable, Collection, Iterable
from itertools import chain, compress
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations.features import Feature
from lakeshore.functions.self_checks import SelfCheck, expect

CONTAINERS: Final[frozenset[type]] = frozenset(
    {list, tuple, dict, set, collections.defaultdict, collections.Counter, collections.OrderedDict}
)
"""The built-in types that a bulk may consist of."""
SETS: Final = (set, frozenset)
_ATOM: Final = 0
_FOREIGN: Final = 1
_MANY_OBJECTS: Final = 1000
"""For fewer objects, `ids_of` gains too little to be worth a self-check."""
_WITH_ZONES: Final = (datetime.datetime, datetime.time)
_ZONES: Final = frozenset({type(None), datetime.timezone, zoneinfo.ZoneInfo})
STANDARD_SCALARS: Final = frozenset(
    {*_WITH_ZONES, datetime.date, datetime.timedelta, decimal.Decimal, pathlib.PosixPath}
)
"""The scalars of the standard library. Their `repr` is exact. A `WindowsPath` needs `functions.windows`."""
_Converter = Callable[[Any], object]
CONVERTERS: Final = Feature[Callable[[type], _Converter | None]]("bulks")
"""Given a library's class of scalars, returns what converts them to atoms without loss, or None."""


class Group(NamedTuple):
    """Objects of one type."""

    kind: type
    objects: list[Any]

    @property
    def is_mutable(self) -> bool:
        """Whether the objects need numbers."""
        return not issubclass(self.kind, (tuple, frozenset)) and not is_scalar(self.kind)


class Contents(NamedTuple):
    """What the objects of a group refer to directly.

    Attributes
    ----------
    lengths : list of int
        How many entries of each column belong to each object.
    columns : list of list
        The items of all objects, or else their keys and their values.
    extras : list
        For each object of a subclass of `dict`, its default factory or whether it has attributes.
    """

    lengths: list[int]
    columns: list[list[Any]]
    extras: list[Any]


class ByType(NamedTuple):
    """A column, divided by type. `codes` tells which list each entry is in, unless all are in one."""

    atoms: list[Any]
    foreign: list[Any]
    groups: list[Group]
    codes: bytes = b""


def contents_of(group: Group) -> Contents:
    """Return the contents of containers, or the attributes of instances."""
    kind = group.kind
    objects = group.objects
    if issubclass(kind, (list, tuple, *SETS)):
        return Contents(list(map(len, objects)), [_joined(objects)], [])
    extras: list[Any] = []
    if kind is collections.defaultdict:
        extras = [each.default_factory for each in objects]
    elif kind not in CONTAINERS:
        objects = list(map(vars, objects))
        kind = dict
    elif kind is not dict:
        extras = list(map(bool, map(vars, objects)))
    values = _joined(map(kind.values, objects))  # type: ignore[attr-defined]
    return Contents(list(map(len, objects)), [_joined(objects), values], extras)


def _joined(iterables: Iterable[Iterable[Any]]) -> list[Any]:
    return list(chain.from_iterable(iterables))


def ids_of(objects: Iterable[object]) -> list[int]:
    """Return the `id` of each object. Calling `id` takes ten times as long, since it runs the audit hooks."""
    items = tuple(objects)
    if len(items) >= _MANY_OBJECTS and CHECK.passes():
        return _addresses_in(items)
    return list(map(id, items))


def _addresses_in(items: tuple[object, ...]) -> list[int]:
    """Read the addresses of a tuple's items.

    An id is an address (https://docs.python.org/3/library/functions.html#id), and those of a tuple's items
    follow its basic size (https://docs.python.org/3/c-api/typeobj.html#c.PyTypeObject.tp_basicsize).
    """
    addresses = ctypes.cast(id(items) + tuple.__basicsize__, ctypes.POINTER(ctypes.c_size_t))
    return addresses[: len(items)]


def _trial() -> None:
    items = (None, 1, 0.5, "a", [], object(), *range(_MANY_OBJECTS))
    expect(_addresses_in(items), list(map(id, items)))


CHECK: Final = SelfCheck("use its fast way to read large containers", _trial)


def divide(column: list[Any], kinds: Collection[type], inner: Collection[type]) -> ByType:
    """Divide a column whose entries have these `kinds`. Those of the `inner` types form groups.

    Raises
    ------
    ValueError
        If there would be more than 254 groups.
    """
    if ATOMS.issuperset(kinds):
        return ByType(column, [], [])
    of_groups = [kind for kind in kinds if kind in inner]
    if len(kinds) == len(of_groups) == 1:
        return ByType([], [], [Group(of_groups[0], column)])
    code_of = {kind: _ATOM if kind in ATOMS else _FOREIGN for kind in kinds}
    code_of |= {kind: code for code, kind in enumerate(of_groups, _FOREIGN + 1)}
    codes = bytes(map(code_of.__getitem__, map(type, column)))

    def having(code: int) -> list[Any]:
        if code not in codes:
            return []
        mask = bytearray(256)
        mask[code] = 1
        return list(compress(column, codes.translate(mask)))

    groups = [Group(kind, having(code_of[kind])) for kind in of_groups]
    return ByType(having(_ATOM), having(_FOREIGN), groups, codes)


def kinds_in(column: list[Any]) -> Collection[type]:
    """Return the types of a column's entries. Unless all are atoms, they are in order of appearance."""
    kinds = set(map(type, column))
    if len(kinds) == 1 or kinds <= ATOMS:
        return kinds
    types = list(map(type, column))
    return sorted(kinds, key=types.index)


def _converter_for(kind: type) -> _Converter | None:
    if kind in STANDARD_SCALARS:
        return repr
    find = CONVERTERS.for_class(kind)
    return None if find is None else find(kind)


def is_scalar(kind: type) -> bool:
    """Return whether `exact_values` can describe the instances of a type."""
    return _converter_for(kind) is not None


def have_known_zones(kind: type, scalars: Iterable[Any]) -> bool:
    """Return whether scalars refer to no time zone other than those of the standard library."""
    return kind not in _WITH_ZONES or _ZONES.issuperset(
        map(type, map(operator.attrgetter("tzinfo"), scalars))
    )


def exact_values(kind: type, scalars: list[Any]) -> list[Any] | None:
    """Return an atom that identifies each scalar, or None if one of them refers to another kind of object."""
    convert = _converter_for(kind)
    if convert is None or not have_known_zones(kind, scalars):
        return None
    return list(map(convert, scalars))
