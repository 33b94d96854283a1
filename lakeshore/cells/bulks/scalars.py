"""Immutable values that data sets are full of, such as dates, and that `pickle` handles by itself."""

from __future__ import annotations

import datetime
import decimal
import operator
import pathlib
import zoneinfo
from typing import Any, Final

from lakeshore.analysis.modules import loaded_class

_WITH_ZONES: Final = (datetime.datetime, datetime.time)
_ZONES: Final = frozenset({type(None), datetime.timezone, zoneinfo.ZoneInfo})
_WITH_EXACT_REPR: Final = frozenset(
    {*_WITH_ZONES, datetime.date, datetime.timedelta, decimal.Decimal, pathlib.PosixPath, pathlib.WindowsPath}
)
_OF_NUMPY: Final = ("bool_", "integer", "float16", "float32", "float64", "str_")


def is_scalar(kind: type) -> bool:
    """Return whether `exact_values` can describe the instances of a type."""
    if kind in _WITH_EXACT_REPR:
        return True
    # A `timedelta64` is an integer, but also has a unit.
    if kind.__module__ != "numpy" or kind.__name__ == "timedelta64":
        return False
    bases = tuple(filter(None, (loaded_class("numpy", name) for name in _OF_NUMPY)))
    return issubclass(kind, bases)


def exact_values(kind: type, scalars: list[Any]) -> list[Any] | None:
    """Return an atom that identifies each scalar, or None if one of them refers to another kind of object."""
    if kind not in _WITH_EXACT_REPR:
        return list(map(_python_type(kind), scalars))
    if kind in _WITH_ZONES and not _ZONES.issuperset(map(type, map(operator.attrgetter("tzinfo"), scalars))):
        return None
    return list(map(repr, scalars))


def _python_type(kind: type) -> Any:
    """Return the function that converts a NumPy scalar to an atom without loss."""
    if issubclass(kind, str):
        return str.encode
    return int if hasattr(kind, "__index__") else float
