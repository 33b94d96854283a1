"""Immutable values that data sets are full of, such as dates, and that `pickle` handles by itself."""

from __future__ import annotations

import datetime
import decimal
import operator
import pathlib
import zoneinfo
from collections.abc import Callable, Iterable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature

_WITH_ZONES: Final = (datetime.datetime, datetime.time)
_ZONES: Final = frozenset({type(None), datetime.timezone, zoneinfo.ZoneInfo})
STANDARD_SCALARS: Final = frozenset(
    {*_WITH_ZONES, datetime.date, datetime.timedelta, decimal.Decimal, pathlib.PosixPath}
)
"""The scalars of the standard library. Their `repr` is exact. A `WindowsPath` needs `functions.windows`."""
_Converter = Callable[[Any], object]
CONVERTERS: Final = Feature[Callable[[type], _Converter | None]]("bulks")
"""Given a library's class of scalars, returns what converts them to atoms without loss, or None."""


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
