"""Gives a kept value the running job's classes, so that ``isinstance``, ``==`` and `pickle` work with it."""

from __future__ import annotations

import enum
import gc
from types import FrameType, FunctionType, ModuleType
from typing import Final, NamedTuple

from lakeshore.analysis.bytecode import closure_variables
from lakeshore.analysis.parts import attributes_of_class
from lakeshore.worker.once.checksums import is_users, names_in_module

_ENDS: Final = (type, ModuleType, FunctionType, FrameType)
"""The objects that lead to the rest of the process."""


class Contents(NamedTuple):
    """The instances of the user's classes in a value, and why they must keep those classes, if they must."""

    instances: list[object]
    obstacle: str | None


def contents_of(value: object) -> Contents:
    """Search a value. This calls none of its methods."""
    instances = []
    obstacle = None
    are_users: dict[type, bool] = {}
    seen = set()
    left = [value]
    while left:
        obj = left.pop()
        kind = type(obj)
        if id(obj) in seen:
            continue
        seen.add(id(obj))
        if type(obj) is FunctionType:
            obstacle = obstacle or _obstacle_in(obj)
        if issubclass(kind, _ENDS):
            continue
        if kind not in are_users:
            are_users[kind] = is_users(kind.__module__)
        if are_users[kind]:
            instances.append(obj)
            if issubclass(kind, enum.Enum):
                obstacle = f"a member of your enum {kind.__qualname__}"
        left += filter(gc.is_tracked, gc.get_referents(obj))
    return Contents(instances, obstacle)


def _obstacle_in(function: FunctionType) -> str | None:
    if "__class__" in closure_variables(function.__code__) and is_users(function.__module__):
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
