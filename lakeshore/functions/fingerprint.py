"""A hash of code and data that is the same when a notebook has run again.

The pickle of a function is not: it holds file names, cell numbers and random marks of classes.
"""

from __future__ import annotations

import hashlib
import pickle
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.capture import names_of, travels


def fingerprint(value: object) -> str | None:
    """Return a hash of a value and of all that its functions take along; None where it has none.

    Different values have different hashes. Equal ones may too, such as sets in another order.
    """
    digest = hashlib.sha256()
    try:
        _Hasher(SimpleNamespace(write=digest.update), protocol=5).dump(value)
    except Exception:  # noqa: BLE001 - a user's object may raise anything when pickled
        return None
    return digest.hexdigest()[:32]


class _Hasher(pickle.Pickler):
    """Writes code as a list of what it consists of. Nothing loads what it writes."""

    def reducer_override(self, obj: Any) -> Any:
        parts = _parts(obj)
        # As the items of a list, the parts may refer to the object itself.
        return NotImplemented if parts is None else (list, (), None, iter(parts))


def _parts(obj: Any) -> list[Any] | None:
    if isinstance(obj, CodeType):
        return [obj.co_code, obj.co_consts, obj.co_names, obj.co_varnames]
    if isinstance(obj, BodyWrapper):
        return [obj.fn]
    if isinstance(obj, (staticmethod, classmethod)):
        return [obj.__func__]
    if isinstance(obj, property):
        return [obj.fget, obj.fset]
    if isinstance(obj, ModuleType):
        file = getattr(obj, "__file__", None)
        return [obj.__name__, Path(file).read_bytes() if file and travels(obj) else None]
    if isinstance(obj, FunctionType) and travels(obj):
        return [obj.__qualname__, obj.__code__, *((used.name, used.value) for used in names_of(obj))]
    if isinstance(obj, type) and travels(obj):
        members = (item for item in vars(obj).items() if _is_written_by_hand(*item))
        return [obj.__qualname__, obj.__bases__, *members]
    if callable(obj) and "__wrapped__" in getattr(obj, "__dict__", ()) and travels(obj):  # `lru_cache`
        return [obj.__wrapped__]
    return None


def _is_written_by_hand(name: str, value: object) -> bool:
    """Whether an attribute of a class is a method or data, and none that Python adds."""
    return isinstance(value, FunctionType) or not name.startswith(("__", "_abc_"))
