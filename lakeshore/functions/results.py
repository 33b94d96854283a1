"""Pickles results that the wire format cannot represent exactly, such as a fitted model.

Stored results refer to this module and to `find_class` by name.
"""

from __future__ import annotations

import builtins
import contextlib
import io
import operator
import sys
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from importlib import import_module
from itertools import islice
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.primitives import SENTINEL
from lakeshore.base import hooks, panics
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.errors import PackError
from lakeshore.functions.capture import path_to
from lakeshore.functions.markers import Deferred
from lakeshore.functions.pickler import PROTOCOL, Pickler, SmallFile, dumps, loads
from lakeshore.metrics.numbers import numbers_in
from lakeshore.wire import Pickled, pack_apart

own_names: ContextVar[Mapping[str, Any]] = ContextVar("lakeshore_own_names")
"""The globals of the function for which a value is being loaded. They may include by-value classes."""
_REMOVED: Final = "<not stored: "
_TEXT_CHARACTERS: Final = 1000
_SHORTENED_LEVELS: Final = 3
_NAMED: Final = (type, *SENTINEL)
_REPR: Final = panics.Repr()  # reads only the first items, and catches exceptions from `__repr__`
_REPR.maxlist = _REPR.maxtuple = _REPR.maxdict = _REPR.maxset = _REPR.maxfrozenset = 20
_REPR.maxstring = _REPR.maxother = _REPR.maxlong = _TEXT_CHARACTERS


class _ResultPickler(Pickler):
    """Also records the names of by-value classes, so that a reader that has the original class uses it."""

    def reducer_override(self, obj: Any) -> Any:
        return self.reduce_named(obj) or super().reducer_override(obj)

    def reduce_named(self, obj: Any) -> Any:
        """Return the reduction of a class or a sentinel that the reader may have, or else None."""
        is_named = isinstance(obj, _NAMED) and "<locals>" not in _name_of(obj)
        if is_named and (
            obj.__module__ not in sys.modules or obj.__module__ == "__main__" or self._is_local(obj)
        ):
            return find_class, (obj.__module__, _name_of(obj), _copy_or_import(obj))
        return None


def _copy_or_import(obj: Any) -> bytes:
    """Return a pickle for a reader that lacks a definition. A module's class may use a lock, for example."""
    try:
        return dumps(obj)
    except Exception:
        if obj.__module__ == "__main__":
            raise
    module = Deferred(import_module, (obj.__module__,))
    return dumps(Deferred(operator.attrgetter(_name_of(obj)), (module,)))


def _name_of(obj: Any) -> str:
    return str(getattr(obj, "__qualname__", obj.__name__))


def find_class(module: str, qualname: str, pickled: bytes) -> Any:
    """Find a class or a sentinel in the function's globals, then in this process, or else unpickle it."""
    own = own_names.get({}).get(qualname)
    if isinstance(own, _NAMED) and own.__module__ == module:
        return own
    try:
        home = sys.modules.get(module) or import_module(module)
        found = operator.attrgetter(qualname)(home)
    except Exception:  # noqa: BLE001 - the import of a user's module may raise anything
        return loads(pickled)
    return found if isinstance(found, _NAMED) else loads(pickled)


class _Remover(_ResultPickler):
    """Replaces each part that cannot be pickled with a placeholder string."""

    unwanted: frozenset[int] = frozenset()

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self.unwanted:
            return str, (_removed(obj),)
        try:
            reduced = super().reducer_override(obj)
            by_name = isinstance(obj, (type, FunctionType)) or type(obj) in self.dispatch_table
            if reduced is NotImplemented and not by_name:
                obj.__reduce_ex__(PROTOCOL)
        except Exception:  # noqa: BLE001 - a user's object may raise anything when pickled
            return str, (_removed(obj),)
        return reduced


def pickled(value: object, splits: Callable[[], bool] | None = None) -> Pickled:
    """Pickle a value. If `splits` returns True, its large buffers are kept out of band.

    A value that has no ordinary pickle gets that of a cell's variable.

    Raises
    ------
    PackError
        If a part cannot be pickled. The message includes the path to that part.
    """
    if type(value) is dict and value.get("__builtins__") is vars(builtins):  # as `runpy` returns them
        value = value | {"__builtins__": builtins}  # that dict may lead to the kernel
    file = SmallFile()
    pickler = _ResultPickler(file, "", splits=splits)
    try:
        _, data, buffers = pickler.apart(value, file)
    except Exception as error:  # noqa: BLE001 - as above
        reason = f"{type(error).__name__}: {error}"[:500]
        path = path_to(value, pickler.last)
    else:
        return Pickled(*described(value), data, numbers_in(value), tuple(buffers))
    with contextlib.suppress(Exception):  # the first error explains more
        if whole := hooks.as_variable(value, pickler.reduce_named):
            file = SmallFile()
            _, data, buffers = _ResultPickler(file, "", splits=splits).apart(whole, file)
            return Pickled(*described(value), data, numbers_in(value), tuple(buffers))
    part = value if path is None else pickler.last
    place = f" at {path}" if path else ""
    raise PackError(f"cannot store value{place}: a {type(part).__qualname__} cannot be pickled ({reason})")


def storable(value: Any, without: Iterable[object] = ()) -> Any:
    """Return a copy of a value with a placeholder string for each part that is unpicklable or `without`."""
    file = io.BytesIO()
    remover = _Remover(file, "")
    remover.unwanted = frozenset(map(id, without))
    remover.dump(value)
    copy = loads(file.getvalue())
    parts = getattr(copy, "__dict__", {}).values()
    is_empty = parts and all(isinstance(part, str) and part.startswith(_REMOVED) for part in parts)
    return _removed(value) if is_empty else copy


def _removed(value: object) -> str:
    return f"{_REMOVED}{type(value).__qualname__}>"


def shown(value: object) -> Any:
    """Return an argument as job listings display it: unchanged if it is small, else as a one-line `repr`."""
    try:
        pack_apart(_start_of(value, _SHORTENED_LEVELS), limit=_TEXT_CHARACTERS)
    except PackError as error:
        is_data = error.too_large or hasattr(value, "__array__")  # such as a table
        kind, text = ("", "") if is_data else described(value)
        return Pickled(kind, " ".join(text.split()), b"")
    return value


def _start_of(value: Any, levels: int) -> Any:
    """Shorten the long containers and tables in a value to what is still too large to be shown."""
    kind = type(value)
    if kind is dict or kind is list or kind is tuple or kind is set:
        items = list(islice(value.values() if kind is dict else value, _TEXT_CHARACTERS + 1))
        if levels and len(items) <= _REPR.maxlist:
            items = [_start_of(item, levels - 1) for item in items]
        return dict(zip(value, items, strict=False)) if kind is dict else kind(items)
    is_table = hasattr(kind, "columns") and registry.has_role(kind, Role.TABLE, exactly=True)
    return bytes(_TEXT_CHARACTERS) if is_table and len(value) > _TEXT_CHARACTERS else value


def described(value: object) -> tuple[str, str]:
    """Return the qualified name of a value's class and its truncated `repr`."""
    kind = type(value)
    text = _REPR.repr(value)
    return (
        f"{kind.__module__}.{kind.__qualname__}",
        text if len(text) <= _TEXT_CHARACTERS else f"{text[:_TEXT_CHARACTERS]}…",
    )
