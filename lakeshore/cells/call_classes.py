"""Decide whether a stored value uses the reader's class, or the copy that was stored with it.

The reader's class is used only if its code is the same, which includes its bases and the user's functions
and classes that it names. Global data is not code: as in a plain kernel, a method sees its present value.
Stored values refer to `find`, `skeleton` and `fill` by name, and contain the result of `digest_of`.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import operator
import sys
from collections.abc import Callable
from importlib import import_module
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from blake3 import blake3

from lakeshore.analysis import bytecode
from lakeshore.analysis.code_objects import function_content
from lakeshore.analysis.modules import is_own_source, names_installed_module
from lakeshore.analysis.parts import attributes_of_class, closure_of, instance_dict
from lakeshore.analysis.primitives import ATOMS, SENTINEL
from lakeshore.functions.results import own_names

Key = tuple[str, str, str, bytes]
"""The module and the qualified name of a class, the tag of the Python that has read it, and its digest."""

_WRAPPED: Final = ("__wrapped__", "__func__", "func", "fget", "fset")
"""Where properties, static methods and the decorators of libraries keep a function."""


def is_users(module: object) -> bool:
    """Return whether the code of the module with this name may be edited."""
    return not names_installed_module(module) or is_own_source(sys.modules.get(str(module)))


def key_of(obj: Any) -> Key | None:
    """Return the key of one of the user's classes or sentinels, or None if no reader can have it."""
    name = str(getattr(obj, "__qualname__", obj.__name__))
    if "<locals>" in name or not is_users(getattr(obj, "__module__", "builtins")):
        return None
    digest = b""
    with contextlib.suppress(Exception):  # the `repr` of an attribute may raise anything
        digest = digest_of(obj)
    return obj.__module__, name, str(sys.implementation.cache_tag), digest


def digest_of(definition: object) -> bytes:
    """Return a digest of a class's code that is equal for its copies, and in other processes."""
    reader = _Reader()
    outlines = [reader.outline(definition)]
    outlines += map(reader.parts_of, reader.definitions)  # the list grows meanwhile
    return blake3(ascii(outlines).encode()).digest(16)


class _Reader:
    """Describes code by nested lists. Each of the user's `definitions` is read once, and then numbered."""

    def __init__(self) -> None:
        self.definitions: list[Any] = []
        self._numbers: dict[int, int] = {}

    def outline(self, value: Any) -> object:
        kind = type(value)
        if kind in ATOMS:
            return hex(value) if kind is int else value  # a long integer has no `repr`
        if kind is CodeType:
            return self.outline(function_content(value))
        if kind is tuple:
            return list(map(self.outline, value))
        if kind is set or kind is frozenset:
            return sorted(ascii(self.outline(item)) for item in value)
        if kind is list or kind is dict or _is_code(value) or is_users(kind.__module__):
            if id(value) not in self._numbers:
                self._numbers[id(value)] = len(self.definitions)
                self.definitions.append(value)
            return (self._numbers[id(value)],)
        text = getattr(value, "__name__", None) if callable(value) else None
        text = text if type(text) is str else repr(value)
        return kind.__name__ if "<" in text else text  # it would show an address or a state

    def parts_of(self, value: Any) -> object:
        if isinstance(value, type):
            members = sorted(item for item in attributes_of_class(value).items() if _is_member(*item))
            return self.outline((value.__name__, type(value), value.__bases__, *members))
        if type(value) is FunctionType and is_users(value.__globals__.get("__name__")):
            defaults = value.__defaults__, value.__kwdefaults__
            return self.outline((value.__code__, *defaults, *closure_of(value).values(), *_named_by(value)))
        if type(value) is list or type(value) is dict:
            return self.outline(tuple(value.items() if type(value) is dict else value))
        if isinstance(value, enum.Enum):
            return self.outline((type(value), value.value))
        return self.outline(_wrapped_by(value) or (type(value), *instance_dict(value).items()))


def _wrapped_by(value: Any) -> tuple[Any, ...]:
    if type(value) is FunctionType:
        parts = (*closure_of(value).values(), vars(value).get("__wrapped__"))
    elif isinstance(value, (property, staticmethod, classmethod, functools.partial)):
        parts = tuple(getattr(value, name, None) for name in _WRAPPED)
    else:  # other objects may compute their attributes
        parts = tuple(map(instance_dict(value).get, _WRAPPED))
    return tuple(part for part in parts if type(part) is FunctionType or _is_cached(part))


def _is_cached(value: object) -> bool:
    return callable(value) and "__wrapped__" in instance_dict(value)


def _is_code(value: Any) -> bool:
    """Return whether a value is one of the user's functions or classes, or a wrapper of such a function."""
    if issubclass(type(value), (type, FunctionType)):
        return is_users(getattr(value, "__module__", "builtins"))
    return any(map(_is_code, _wrapped_by(value)))


def _is_member(name: str, value: object) -> bool:
    """Return whether an attribute defines a class. Python and libraries keep their caches in private ones."""
    if not name.startswith("_") or _is_code(value):
        return True
    return not name.endswith("_") and (type(value) in ATOMS or type(value) is tuple)


def _named_by(function: FunctionType) -> list[Any]:
    """Return the user's functions and classes that a function reads by a name like ``utils.scale``."""
    found = []
    for code in bytecode.all_codes(function.__code__):
        for name, *attributes in bytecode.dotted_reads(code):
            value = function.__globals__.get(name)
            while attributes and isinstance(value, ModuleType):
                value = vars(value).get(attributes.pop(0))
            found.append(value if _is_code(value) else None)
    return found


def _same(key: Key) -> Any:
    """Return the class with this key from the function's globals or from its module, or else None."""
    module, name, python, digest = key
    look_ups: list[Callable[[], Any]] = [
        lambda: own_names.get()[name],
        lambda: operator.attrgetter(name)(sys.modules.get(module) or import_module(module)),
    ]
    for look_up in look_ups:
        with contextlib.suppress(Exception):  # the import of a user's module may raise anything
            found = look_up()
            # The bytecode of another Python can neither be compared nor run.
            is_same = python != sys.implementation.cache_tag or digest_of(found) == digest
            if is_same and isinstance(found, (type, *SENTINEL)) and found.__module__ == module:
                return found
    return None


def find(key: Key, copies: list[Any]) -> Any:
    """Return the reader's class, or else its copy. `copies` has the function that loads them all, once."""
    if (found := _same(key)) is not None:
        return found
    if callable(copies[0]):
        copies[0] = dict(copies[0]())
    return copies[0][key]


def unless_same(key: Key, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Wrap the reduction of a copy, so that other copies use the reader's class if that is the same."""
    make, arguments, *rest = reduced
    if len(rest) < 4:  # it is found by a call, or is a sentinel
        return reduced if rest else (skeleton, (key, make, arguments))
    state, _, _, set_state = rest
    return skeleton, (key, make, arguments), (key, set_state, state), None, None, fill


def skeleton(key: Key, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Return the reader's class, or else a new one without its attributes."""
    found = _same(key)
    return make(*arguments) if found is None else found


def fill(cls: type, state: tuple[Key, Callable[[type, Any], object], Any]) -> None:
    """Give a new class from `skeleton` its attributes."""
    key, set_state, attributes = state
    if cls is not _same(key):
        set_state(cls, attributes)
