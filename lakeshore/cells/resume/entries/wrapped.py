"""Find the user's functions that a library's callable may start."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from types import CellType, FunctionType, MethodType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.parts import CACHED_FUNCTION, attributes_of_class, container_base, instance_dict
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.resume.bodies import function_behind
from lakeshore.cells.resume.entries import contents
from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers
from lakeshore.cells.resume.process.user_code import home_of

_MOST_LAYERS: Final = 500
_MOST_ITEMS: Final = 200
_ORDINARY: Final = Wrappers()


class Wrapping(NamedTuple):
    """The user's functions within a callable, and the library's objects around them."""

    functions: list[FunctionType]
    layers: list[Any]

    @property
    def repeatable(self) -> Callable[[float, bool], AbstractContextManager[object]] | None:
        """The `Wrappers.repeatable` of one of the layers, or None."""
        return next(filter(None, (_wrappers_of(layer).repeatable for layer in self.layers)), None)


def _wrappers_of(obj: object) -> Wrappers:
    """Return the facts about a function, or about the nearest base of an object's class that has some."""
    owners = [obj] if type(obj) is FunctionType else type(obj).__mro__[:-1]
    found = (each for owner in owners for each in WRAPPERS.declared([package_of(home_of(owner))]))
    return next(found, _ORDINARY)


def is_launcher(function: object) -> bool:
    """Return whether a function starts one of its arguments."""
    return type(function) is FunctionType and function.__name__ in _wrappers_of(function).launchers


def wrapping_of(callee: Any, arguments: Iterable[Any], is_users: Callable[[Any], bool]) -> Wrapping:
    """Search a callable. `is_users` takes the globals of a function. Only a launcher uses `arguments`."""
    found = Wrapping([], [])
    waiting = [(callee, False)]
    if is_launcher(callee):
        waiting += [(argument, True) for argument in arguments]
    seen: dict[int, object] = {}
    while waiting and len(seen) < _MOST_LAYERS:
        obj, is_deep = waiting.pop(0)
        if id(obj) in seen:
            continue
        seen[id(obj)] = obj
        if type(obj) is FunctionType and is_users(obj.__globals__) and obj.__code__.co_name != "<lambda>":
            found.functions.append(obj)
            continue
        wrappers = _wrappers_of(obj)
        if home_of(obj).startswith(wrappers.compilers):
            continue
        is_deep = is_deep or bool(wrappers.commands and type(obj) is not FunctionType)
        parts = _deep_parts_of(obj) if is_deep else _callables_in(obj)
        if parts and not issubclass(type(obj), type):
            found.layers.append(obj)
        waiting += [(part, is_deep) for part in parts]
    return found


def _callables_in(obj: Any) -> list[Any]:
    """Return what a decorator's result may call. Compiled code may do anything else with a function."""
    kind = type(obj)
    if kind is MethodType:
        name = getattr(obj.__func__, "__name__", None)
        is_call = name == "__call__" or name in _wrappers_of(obj.__self__).commands
        return [obj.__func__, obj.__self__] if is_call else [obj.__func__]
    if kind is functools.partial:
        return [obj.func, *filter(callable, obj.args)]
    if kind is FunctionType:
        return [*(obj.__closure__ or ()), *filter(callable, vars(obj).values())]
    if kind is CellType:
        return list(filter(callable, contents.Contents.of(obj).items))
    if kind is CACHED_FUNCTION or type(function_behind(obj)) is MethodType:
        return [] if is_users_module(home_of(obj)) else list(filter(callable, instance_dict(obj).values()))
    return []


def _deep_parts_of(obj: Any) -> list[Any]:
    """Return the same for an object that may also have commands in containers, or as methods."""
    kind = obj if issubclass(type(obj), type) else type(obj)
    if is_users_module(home_of(kind)):
        methods = (each for base in kind.__mro__ for each in attributes_of_class(base).values())
        return [method for method in methods if type(method) is FunctionType]
    is_container = container_base(type(obj)) is not None and contents.size_of(obj) <= _MOST_ITEMS
    if is_container or (type(obj) is not FunctionType and _wrappers_of(obj).commands):
        parts = contents.Contents.of(obj).parts
        return [part for part in parts if callable(part) or not contents.is_constant(part)]
    return _callables_in(obj)
