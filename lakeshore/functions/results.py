"""Pickles results that the wire format cannot represent exactly, such as a fitted model.

Stored results refer to this module and to `find_class` by name.
"""

from __future__ import annotations

import builtins
import operator
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from importlib import import_module
from itertools import islice
from typing import Any, Final

from lakeshore.analysis.primitives import SENTINEL
from lakeshore.base import hooks, panics
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.errors import PackError
from lakeshore.functions.pickler import Pickler, SmallFile, loads
from lakeshore.metrics.numbers import numbers_in
from lakeshore.wire import Pickled, pack_apart

own_names: ContextVar[Mapping[str, Any]] = ContextVar("lakeshore_own_names")
"""The globals of the function for which a value is being loaded. They may include by-value classes."""
_TEXT_CHARACTERS: Final = 1000
_SHORTENED_LEVELS: Final = 3
_NAMED: Final = (type, *SENTINEL)
_REPR: Final = panics.Repr()  # reads only the first items, and catches exceptions from `__repr__`
_REPR.maxlist = _REPR.maxtuple = _REPR.maxdict = _REPR.maxset = _REPR.maxfrozenset = 20
_REPR.maxstring = _REPR.maxother = _REPR.maxlong = _TEXT_CHARACTERS


def find_class(module: str, qualname: str, pickled: bytes) -> Any:
    """Find a class of a result from before 0.7 in the function's globals or here, or else unpickle it."""
    own = own_names.get({}).get(qualname)
    if isinstance(own, _NAMED) and own.__module__ == module:
        return own
    try:
        home = sys.modules.get(module) or import_module(module)
        found = operator.attrgetter(qualname)(home)
    except Exception:  # noqa: BLE001 - the import of a user's module may raise anything
        return loads(pickled)
    return found if isinstance(found, _NAMED) else loads(pickled)


def pickled(value: object, splits: Callable[[], bool] | None = None, *, may_omit: bool = False) -> Pickled:
    """Pickle a value like a variable of a cell. If `splits` returns True, large buffers are kept out of band.

    Raises
    ------
    PackError
        If a part cannot be pickled, with the path to that part. With `may_omit`, only if nothing is left.
    """
    if type(value) is dict and value.get("__builtins__") is vars(builtins):  # as `runpy` returns them
        value = value | {"__builtins__": builtins}  # that dict may lead to the kernel
    whole = hooks.as_variable(value, may_omit=may_omit)
    file = SmallFile()
    _, data, buffers = Pickler(file, "", splits=splits).apart(whole, file)
    return Pickled(*described(value), data, numbers_in(value), tuple(buffers))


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
