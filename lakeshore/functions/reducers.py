"""Reducers for objects that pickle handles only by name or not at all, and support for rebuilding classes."""

from __future__ import annotations

import contextlib
import copyreg
import functools
import operator
import sys
import types
import typing
import weakref
from abc import ABCMeta
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from cloudpickle import cloudpickle as engine

from lakeshore.analysis.modules import is_installed, loaded_own_modules, names_installed_module, namespace_of
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.functions import iterators, markers
from lakeshore.functions.completions import Completion, Sender
from lakeshore.functions.reference import by_reference, goes_by_value, reference_of

_NEW: Final = copyreg.__newobj__  # type: ignore[attr-defined]
MANAGERS: Final = (contextlib._GeneratorContextManager, contextlib._AsyncGeneratorContextManager)


def completion_for(kind: type) -> Completion | None:
    """Return the completion of a class that no integration covers, if it may be that of a wrapper."""
    if kind.__name__ == "_patch_dict":  # of `unittest.mock` or its backport
        return _reduce_dict_patch
    has_own_pickle = type(kind.__reduce__) is FunctionType
    has_only_attributes = not any("__new__" in vars(base) for base in kind.__mro__[:-1])
    is_callable = any("__call__" in vars(base) for base in kind.__mro__)
    return _reduce_named_wrapper if has_own_pickle and has_only_attributes and is_callable else None


def reduce_to_name(wrapper: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Return the reduction of a wrapper to its name, if the other process can import it."""
    reference = reference_of(wrapper)
    if reference is None:
        return None
    module, qualname = reference
    is_imported = names_installed_module(module) and not goes_by_value(module)
    if not is_imported and not getattr(sender, "is_for_variables", False):
        return None
    return operator.attrgetter(qualname), (sys.modules[module],)


def _reduce_named_wrapper(wrapper: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Copy a wrapper that pickles as its name, like a function, if that name means nothing to a worker."""
    if "__wrapped__" not in attributes_of(wrapper) or reduce_to_name(wrapper, sender) is not None:
        return None
    if type(wrapper.__reduce_ex__(5)) is not str:
        return None
    return _NEW, (type(wrapper),), object.__getstate__(wrapper)


def reduce_manager(manager: Any) -> Any:
    """Reduce the result of a `contextmanager` function to its call, as a decorator repeats it on each use."""
    if "func" not in vars(manager):  # entering the manager deletes the call
        return manager.__reduce_ex__(5)
    return type(manager), (manager.func, manager.args, manager.kwds)


def library_of(function: FunctionType) -> ModuleType | None:
    """Return the module that has a function's globals, if a worker imports that module."""
    name = function.__globals__.get("__name__", "")
    home = sys.modules.get(name)
    if home is None or namespace_of(home) is not function.__globals__:
        return None
    return home if is_installed(home) and not goes_by_value(name) else None


def _mappings_in(module: str, names: Mapping[str, Any]) -> Iterator[tuple[object, markers.Place]]:
    for name, value in names.items():
        is_mapping = any(base is dict or base is Mapping for base in type(value).__mro__)
        if is_mapping and name not in markers._LAST_VALUES:
            yield value, markers.Place(module, (name,))


_MAPPINGS: Final = markers._Index(_mappings_in)


def _reduce_dict_patch(patch: Any, sender: Sender) -> tuple[Any, ...]:
    """Let ``patch.dict`` change a library's own mapping in the other process, instead of a copy."""
    state = dict(vars(patch))
    target = patch.in_dict
    place = _MAPPINGS.find(target)
    # Code that has imported the mapping by name may get a copy, and must see the patch there.
    if place is not None and (target is sys.modules or not _is_imported_by_user(target)):
        state["in_dict"] = markers.Deferred(getattr, (sys.modules[place.module], *place.steps))
    if not sender.keeps_structures:
        state["_original"] = None  # a call leaves all former items here, such as the whole environment
    return _NEW, (type(patch),), state


def _is_imported_by_user(obj: object) -> bool:
    namespaces = (namespace_of(sys.modules.get(name)) for name in ("__main__", *loaded_own_modules()))
    return any(
        value is obj and name[:1] != "_" for names in namespaces for name, value in list(names.items())
    )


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
    **dict.fromkeys(MANAGERS, reduce_manager),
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
