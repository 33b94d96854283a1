"""Read the parts of one object, without calling any of its methods."""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Collection, Mapping
from itertools import islice, repeat
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, MethodType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import FROZEN_DICT
from lakeshore.base.integrations.features import Feature

CACHED_FUNCTION: Final = type(functools.cache(len))
SAMPLE_ITEMS: Final = 256
"""Roughly how many items `Contents.sample` examines."""
MAPPINGS: Final[tuple[Any, ...]] = (dict, *FROZEN_DICT)
CONTAINERS: Final[tuple[Any, ...]] = (*MAPPINGS, list, tuple, set, frozenset, deque)
_OF_THE_PROCESS: Final = ("logging.", "IPython.", "ipykernel.", "lakeshore.planes.")

attributes_of_class: Final[Callable[[type], Mapping[str, Any]]] = vars(type)["__dict__"].__get__
"""Return the attributes of a class without running the code of its metaclass."""

Replace = Callable[[Any], list[Any] | None]
"""Returns the replacements of all items of an iterable, or None if they stay as they are."""


class Contents(NamedTuple):
    """Functions that get at the data of a library's object.

    Attributes
    ----------
    size_bytes : callable, optional
        Returns the size of the data, or infinity if it is not in main memory.
    items : callable, optional
        Returns the Python objects in it that the garbage collector does not know.
    owner : callable, optional
        Returns the object whose memory it is a view of, or None.
    replace : callable, optional
        Replaces its strings and other Python objects in place.
    sample : callable, optional
        Quickly returns a hashable part of the data, which differs after most changes.
    address : callable, optional
        Returns a number that all views of the same memory have in common.
    """

    size_bytes: Callable[[Any], float] | None = None
    items: Callable[[Any], Collection[Any]] | None = None
    owner: Callable[[Any], object] | None = None
    replace: Callable[[Any, Replace], None] | None = None
    sample: Callable[[Any], object] | None = None
    address: Callable[[Any], int] | None = None


CONTENTS: Final = Feature[Contents]("contents")
"""The contents of arrays, tensors and tables, by class."""


def is_of_the_process(kind: type, *others: str) -> bool:
    """Return whether instances lead to the state of the whole process. `others` are prefixes like "os."."""
    return f"{getattr(kind, '__module__', '')}.".startswith(_OF_THE_PROCESS + others)


def container_base(kind: type) -> Any:
    """Return the one of `CONTAINERS` that a class is or extends, or None."""
    for base in CONTAINERS:
        if issubclass(kind, base):
            return base
    return None


def first_items(container: Any, count: int) -> list[tuple[Any, Any]]:
    """Return the first items of a container, each with its key in a dict, or else with None."""
    base = container_base(type(container))
    if base in MAPPINGS:
        return list(islice(base.items(container), count))
    return list(zip(repeat(None, count), base.__iter__(container), strict=False))


def instance_dict(obj: object) -> dict[str, Any]:
    """Return the ``__dict__`` of an instance, ignoring any property of that name."""
    for base in type(obj).__mro__:
        descriptor = attributes_of_class(base).get("__dict__")
        if type(descriptor) is GetSetDescriptorType or type(descriptor) is MemberDescriptorType:
            try:
                names = descriptor.__get__(obj)
            except Exception:  # noqa: BLE001 - a proxy that is written in C may raise anything
                break
            return names if type(names) is dict else {}
    return {}


def slots_of(obj: object) -> dict[str, Any]:
    """Return the slots of an instance that are set."""
    found = {}
    for base in type(obj).__mro__[:-1]:
        for name, member in list(attributes_of_class(base).items()):
            if type(member) is MemberDescriptorType and not name.startswith("__"):
                with contextlib.suppress(AttributeError, TypeError):  # it is empty, or is another class's
                    found[name] = member.__get__(obj)
    return found


def closure_of(function: FunctionType) -> dict[int, Any]:
    """Return the variables of a function's closure that are set, by their index."""
    found = {}
    for index, cell in enumerate(function.__closure__ or ()):
        with contextlib.suppress(ValueError):  # it is empty
            found[index] = cell.cell_contents
    return found


def held_by(definition: Any) -> list[Any]:
    """Return what a function or a class holds. This does not include a function's code or globals."""
    if type(definition) is not FunctionType:
        return [type(definition), *definition.__bases__, *attributes_of_class(definition).values()]
    defaults = [definition.__defaults__, definition.__kwdefaults__]
    return [*(definition.__closure__ or ()), *defaults, vars(definition) or None]


def decorated_by(definition: Any) -> list[Any]:
    """Return the functions within a library's function, which may be a decorator around the user's."""
    if type(definition) is not FunctionType:
        return []
    parts = [*closure_of(definition).values(), *vars(definition).values()]
    functions = (FunctionType, MethodType, functools.partial, CACHED_FUNCTION)
    return [part for part in parts if issubclass(type(part), functions)]
