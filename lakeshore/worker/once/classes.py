"""Gives a kept value the running job's classes, so that ``isinstance``, ``==`` and `pickle` work with it.

A function cannot be given other globals. A value with a function that uses those of an earlier job, such as a
hook that appends to a list in the notebook, is therefore of no use to a later job.
"""

from __future__ import annotations

import enum
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.parts import attributes_of_class, held_by
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.worker.once.checksums import is_users, names_in_module


class Tie(NamedTuple):
    """The globals of one of the user's modules that a value uses, and how a message names that use."""

    names: Any
    description: str

    @property
    def is_current(self) -> bool:
        """Whether the calling code sees the same globals in that module."""
        return names_in_module(self.names["__name__"]) is self.names


class Contents(NamedTuple):
    """The instances of the user's classes in a value, and why they must keep those classes, if they must."""

    instances: list[object]
    obstacle: str | None
    ties: list[Tie]


def contents_of(value: object) -> Contents:
    """Search a value. This calls none of its methods."""
    instances: list[object] = []
    obstacle = None
    ties: list[Tie] = []
    for kind, objects in Search(code=_held_by_function).by_class([value]):
        if issubclass(kind, ModuleType):
            ties += filter(None, map(_tie_of_module, objects))
        elif kind is FunctionType:
            ties += filter(None, map(_tie_of_function, objects))
            obstacle = obstacle or next(filter(None, map(_obstacle_in, objects)), None)
        elif not issubclass(kind, DEFINITIONS) and is_users(getattr(kind, "__module__", "")):
            instances += objects
            if issubclass(kind, enum.Enum):
                obstacle = f"a member of your enum {kind.__qualname__}"
    return Contents(instances, obstacle, ties)


def _held_by_function(definition: Any) -> list[Any]:
    """Return the closure and the defaults of a function that the loader has created, or of the user's."""
    if type(definition) is not FunctionType:
        return []
    is_own = "<locals>" in definition.__qualname__ or _is_users_namespace(definition.__globals__)
    return held_by(definition) if is_own else []


def _is_users_namespace(names: Any) -> bool:
    return type(names.get("__name__")) is str and is_users(names["__name__"])


def _tie_of_module(module: object) -> Tie | None:
    names = namespace_of(module)
    return Tie(names, f"your module {names['__name__']}") if _is_users_namespace(names) else None


def _tie_of_function(function: FunctionType) -> Tie | None:
    names = function.__globals__
    if not _is_users_namespace(names):
        return None
    code = function.__code__
    read = (name for name in bytecode.globals_read(code) if name in names and not _is_of_library(names[name]))
    used = min({*read, *bytecode.globals_assigned(code)}, default=None)
    return None if used is None else Tie(names, f"the function {function.__qualname__}, which uses `{used}`")


def _is_of_library(value: Any) -> bool:
    """Return whether a global is a module, a class or a function that every job shares."""
    if issubclass(type(value), ModuleType):
        return not _is_users_namespace(namespace_of(value))
    return issubclass(type(value), (*DEFINITIONS, BuiltinFunctionType)) and not is_users(value.__module__)


def _obstacle_in(function: FunctionType) -> str | None:
    if "__class__" in bytecode.closure_variables(function.__code__) and is_users(function.__module__):
        return f"the method {function.__qualname__}, which calls super()"
    return None


def successor_of(cls: type) -> type:
    """Return the class that the calling code knows by the name of this one, or else this one."""
    first, *inner = cls.__qualname__.split(".")
    found = names_in_module(cls.__module__).get(first)
    for name in inner:
        found = attributes_of_class(found).get(name) if isinstance(found, type) else None
    return found if isinstance(found, type) and found.__qualname__ == cls.__qualname__ else cls


def renew(contents: Contents) -> str | None:
    """Give the instances the successors of their classes. Return what prevents that, or None."""
    if contents.obstacle is not None:
        return contents.obstacle
    successors = {cls: successor_of(cls) for cls in set(map(type, contents.instances))}
    for obj in contents.instances:
        try:
            object.__setattr__(obj, "__class__", successors[type(obj)])  # its own may refuse any assignment
        except TypeError:
            return f"an instance of {type(obj).__qualname__}, whose class cannot be replaced"
    return None
