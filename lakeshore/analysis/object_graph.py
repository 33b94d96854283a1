"""Find the strings and the user's code that values lead to, also through the globals of that code."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis import lazy_imports, parts
from lakeshore.analysis.bytecode import globals_read
from lakeshore.analysis.modules import is_own, is_users_definition, namespace_of
from lakeshore.analysis.primitives import FROZEN_DICT
from lakeshore.analysis.search import DEFINITIONS, Search

_MOST_OBJECTS: Final = 70_000
MOST_ITEMS: Final = 10_000
"""How many items of each container are examined."""


def reachable(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the values and the strings, code and other objects within them.

    The attributes of an instance appear as a dict. Only the start of a very large value is examined, so the
    result is a guess at what a job uses.
    """
    values = list(values)
    yield from (value for value in values if type(value) is str)
    attributes: dict[int, object] = {}  # the search may or may not come to these dicts
    search = Search(_MOST_OBJECTS, most_items=MOST_ITEMS, code=users_parts, skips=_is_skipped)
    for kind, objects in search.by_class(values):
        has_attributes = not (issubclass(kind, (*DEFINITIONS, *parts.CONTAINERS)) or _is_skipped(kind))
        has_slots = "__slots__" in parts.attributes_of_class(kind) and is_users_definition(kind)
        for obj in objects:
            if id(obj) not in attributes:
                yield from _with_strings(obj)
            if has_attributes:
                names = parts.instance_dict(obj)
                attributes[id(names)] = names
                yield from _with_strings(names | parts.slots_of(obj) if has_slots else names)


def _is_skipped(kind: type) -> bool:
    """Return whether the strings within instances are not the user's choice, as those in a cache are not."""
    return issubclass(kind, (str, PurePath, parts.CACHED_FUNCTION)) or parts.is_of_the_process(kind, "_io.")


def _with_strings(obj: Any) -> Iterator[Any]:
    yield obj
    if lazy_imports.is_lazy(obj):
        yield lazy_imports.read(obj).code
    elif issubclass(type(obj), DEFINITIONS):
        yield from (part for part in users_parts(obj) if type(part) is str)
    elif issubclass(type(obj), parts.CONTAINERS):
        # The pairs of `parts.first_items` would start garbage collections, which are slow beside much data.
        base = parts.container_base(type(obj))
        is_mapping = base is dict or base in FROZEN_DICT
        items = list(islice(base.values(obj) if is_mapping else base.__iter__(obj), MOST_ITEMS))
        yield from (item for item in items if type(item) is str)


def is_text(value: object) -> bool:
    """Return whether a value is a string or a path. Unlike `isinstance`, this does not ask a proxy."""
    return issubclass(type(value), (str, PurePath))


def users_parts(definition: Any) -> list[Any]:
    """Return what `reachable` finds directly within a function, a class or a module."""
    if issubclass(type(definition), ModuleType):
        names = namespace_of(definition)
        return list(_globals(names, names)) if is_own(definition) else []
    if not is_users_definition(definition):
        return parts.decorated_by(definition)
    if type(definition) is FunctionType:
        code = definition.__code__
        read = _globals(definition.__globals__, globals_read(code))
        return [code, *parts.closure_of(definition).values(), *parts.held_by(definition), *read]
    members = parts.attributes_of_class(definition).items()
    return [*definition.__bases__, *(each for name, each in members if callable(each) or name[:2] != "__")]


def _globals(names: Mapping[str, Any], wanted: Iterable[str]) -> Iterator[Any]:
    """Yield some globals, except the absolute paths of a module, which computes its own on each machine."""
    is_main = names.get("__name__") == "__main__"
    for name in sorted(wanted):
        if name.startswith("__"):
            continue
        value = names.get(name)
        is_absolute = is_text(value) and str(value).startswith(os.sep)
        if is_main or not is_absolute:
            yield value
