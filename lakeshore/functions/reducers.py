"""Reducers for objects that pickle handles only by name or not at all, and support for rebuilding classes."""

from __future__ import annotations

import contextlib
import functools
import types
import typing
import weakref
from abc import ABCMeta
from collections.abc import Callable
from typing import Any

from cloudpickle import cloudpickle as engine

from lakeshore.functions import iterators, wrappers
from lakeshore.functions.reference import by_reference


def _lru_cache(cached: Any) -> Any:
    return copy_of_cache(cached) if by_reference(cached) is None else cached.__qualname__


def copy_of_cache(cached: Any) -> Any:
    """Reduce a caching wrapper to its function and settings, without the cached results."""
    inner = cached.__wrapped__
    options = cached.cache_parameters()
    arguments = (inner, options["maxsize"], options["typed"], functools._CacheInfo)
    return type(cached), arguments, dict(vars(cached))


def _cached_property(value: functools.cached_property[Any]) -> Any:
    """Reduce a cached property without the lock that Python 3.11 gives it."""
    state = {name: item for name, item in vars(value).items() if name not in ("func", "lock")}
    return functools.cached_property, (value.func,), state


def _partial_method(value: functools.partialmethod[Any]) -> Any:
    """Reduce to a constructor call with the arguments, which Python 3.14 requires."""
    return functools.partial(functools.partialmethod, value.func, *value.args, **value.keywords), ()


def _weak_dictionary(value: Any) -> Any:
    return type(value), (dict(value),)


BY_TYPE: dict[type, Callable[[Any], Any]] = {
    **iterators.REDUCERS,
    **dict.fromkeys(wrappers.MANAGERS, wrappers.reduce_manager),
    type(functools.lru_cache(lambda: None)): _lru_cache,
    functools.cached_property: _cached_property,
    functools.partialmethod: _partial_method,
    weakref.WeakKeyDictionary: _weak_dictionary,
    weakref.WeakValueDictionary: _weak_dictionary,
}


def make_row(names: list[str], values: tuple[Any, ...]) -> Any:
    """Create an `sqlite3.Row` through a matching cursor. Stored pickles refer to this function by name."""
    import sqlite3

    columns = ", ".join('1 AS "{}"'.format(name.replace('"', '""')) for name in names)
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        return sqlite3.Row(connection.execute(f"SELECT {columns}"), values)


def is_plain(kind: type[BaseException]) -> bool:
    """Return whether an exception can be rebuilt without ``__init__``, which may not accept its `args`."""
    return kind.__reduce__ is BaseException.__reduce__ and not isinstance(kind.__new__, types.FunctionType)


def set_enum_state(cls: Any, state: tuple[Any, Any, dict[str, dict[str, Any]]]) -> Any:
    """Restore the attributes of an enum and its members. Stored pickles refer to this function by name."""
    attributes, slot_state, members = state
    engine._class_setstate(cls, (attributes, slot_state))
    for name, own in members.items():
        vars(cls.__members__[name]).update(own)
    return cls


def hook_owner(bases: tuple[Any, ...]) -> Any:
    """Return the class whose `__init_subclass__` a subclass of `bases` would run, or None."""
    owners = (owner for base in types.resolve_bases(bases) for owner in base.__mro__[:-1])
    return next((owner for owner in owners if "__init_subclass__" in vars(owner)), None)


def active_metaclasses(meta: type) -> list[type]:
    """Return a metaclass and its bases, as far as they add code of their own to the creation of a class."""
    added = (owner for owner in meta.__mro__ if owner not in ABCMeta.__mro__)
    return [owner for owner in added if "__new__" in vars(owner) or "__init__" in vars(owner)]


def make_without_metaclass(meta: Any, name: str, bases: tuple[Any, ...], kwargs: dict[str, Any]) -> type:
    """Create a class without running the code of its `active_metaclasses`."""
    plain: Any = ABCMeta if issubclass(meta, ABCMeta) else type
    cls: type = plain.__new__(meta, name, bases, dict(kwargs))
    return cls


def make_without_hook(meta: Any, name: str, bases: tuple[Any, ...], kwargs: dict[str, Any]) -> type:
    """Create a class without running `__init_subclass__`, by assigning its real `bases` afterwards.

    Raises `TypeError` if no temporary base without that hook has the same memory layout as `bases`.
    """
    bases = types.resolve_bases(bases)
    above = (owner for base in bases for owner in base.__mro__[1:-1])
    error: TypeError | None = None
    for root in dict.fromkeys([object, *(owner for owner in above if _runs_no_hook(owner))]):
        base = types.new_class("Base", (root,))
        cls = types.new_class(name, (base,), {"metaclass": meta}, lambda namespace: namespace.update(kwargs))
        try:
            cls.__bases__ = bases
        except TypeError as mismatch:
            error = mismatch
        else:
            return cls
    assert error is not None
    raise error


def _runs_no_hook(cls: type) -> bool:
    owners = (owner for owner in cls.__mro__[:-1] if owner is not typing.Generic)
    return not any("__init_subclass__" in vars(owner) for owner in owners)
