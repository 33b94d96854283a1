"""Find the words that code mentions, also through the user's own definitions."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode, parts
from lakeshore.analysis.imports import all_imports
from lakeshore.analysis.modules import is_own, is_users_definition, namespace_of
from lakeshore.analysis.search import Search

_MOST_OBJECTS: Final = 5000
_MOST_CHARACTERS: Final = 1000
_MOST_ROUNDS: Final = 20
_COMPILED: Final = "cython_function_or_method"
_ON_CREATION: Final = ("__init__", "__post_init__")
_ON_USE: Final = ("__call__", "__iter__", "__next__", "__getitem__", "__enter__", "forward")
"""The methods that usually run without being named."""


def words_reached(code: CodeType | None, names: Iterable[str], namespace: Mapping[str, Any]) -> set[str]:
    """Return the names, and the words in strings, of code and of all that it and some variables lead to.

    This is a guess. It takes a bounded time, and runs none of that code.
    """
    words: set[str] = set()
    members: dict[str, list[Any]] = {}  # of the user's modules and classes, until the code names them

    def noted(values: Iterable[Any]) -> Iterator[Any]:
        for value in values:
            if type(value) is str:
                words.update(re.findall(r"\w+", value[:_MOST_CHARACTERS]))
            elif issubclass(type(value), type):
                for base in value.__mro__:
                    yield from map(parts.attributes_of_class(base).get, _ON_CREATION)
            yield value

    def read(code: CodeType, variables: Mapping[str, Any]) -> list[Any]:
        constants = (each for inner in bytecode.all_codes(code) for each in inner.co_consts)
        texts = (each for item in constants for each in (item if type(item) is tuple else [item]))
        words.update(bytecode.identifiers(code), *(re.findall(r"\w+", t) for t in texts if type(t) is str))
        modules = (sys.modules.get(each.module) for each in all_imports(code))
        return [*noted(map(variables.get, bytecode.globals_read(code))), *modules]

    def within(definition: Any) -> list[Any]:
        is_module = issubclass(type(definition), ModuleType)
        if not (is_own(definition) if is_module else is_users_definition(definition)):
            return parts.decorated_by(definition)
        if type(definition) is FunctionType:
            held = (*parts.closure_of(definition).values(), *(definition.__defaults__ or ()))
            return [*read(definition.__code__, definition.__globals__), *noted(held)]
        attributes = namespace_of(definition) if is_module else parts.attributes_of_class(definition)
        for name, member in dict(attributes).items():
            members.setdefault(name, []).append(member)
        return [] if is_module else list(definition.__bases__)

    search = Search(_MOST_OBJECTS, most_items=100, code=within, skips=parts.is_of_the_process)
    values = [*map(namespace.get, names), *([] if code is None else read(code, namespace))]
    for _ in range(_MOST_ROUNDS):
        for kind, objects in search.by_class(noted(values)):
            if issubclass(kind, (FunctionType, BuiltinFunctionType)) or kind.__name__ == _COMPILED:
                words.update(each.__name__ for each in objects)  # it may have been imported as another name
        values = [each for name in members.keys() & {*words, *_ON_USE} for each in members.pop(name)]
        if not values:
            break
    return words
