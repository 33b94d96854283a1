"""Gives a kept value the running job's classes, so that ``isinstance``, ``==`` and `pickle` work with it."""

from __future__ import annotations

import enum
from types import FunctionType
from typing import NamedTuple

from lakeshore.analysis.bytecode import closure_variables
from lakeshore.analysis.parts import attributes_of_class
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.worker.once.checksums import is_users, names_in_module


class Contents(NamedTuple):
    """The instances of the user's classes in a value, and why they must keep those classes, if they must."""

    instances: list[object]
    obstacle: str | None


def contents_of(value: object) -> Contents:
    """Search a value. This calls none of its methods."""
    instances: list[object] = []
    obstacle = None
    for kind, objects in Search().by_class([value]):
        if kind is FunctionType:
            obstacle = obstacle or next(filter(None, map(_obstacle_in, objects)), None)
        elif not issubclass(kind, DEFINITIONS) and is_users(kind.__module__):
            instances += objects
            if issubclass(kind, enum.Enum):
                obstacle = f"a member of your enum {kind.__qualname__}"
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
