"""Read the code that ends an object, such as its ``close``: whether it may write, and what it uses."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.parts import attributes_of_class, closure_of, slots_of
from lakeshore.base.integrations.libraries import attributes_of

WRITING: Final = re.compile(
    r"write(?!r\b|able)|dump|save|store|persist|export|commit|\bto_|tofile|\bsync\b|open\b|seek"
    r"|truncate|remove|unlink|rmtree|rename|replace|copy(file|2)|move"
)
"""The names of the calls that may change a file."""
FILE_NAME: Final = re.compile(r"[\w./~-]*\.\w{1,8}")
_DEEPEST: Final = 4


class Methods(NamedTuple):
    """What some methods of a class use, with the methods and helpers that they call.

    Attributes
    ----------
    chains : set of tuple
        The attributes that they read, such as ``("config", "path")`` for ``self.config.path``.
    values : list
        Their string literals, and the globals and class attributes that they read.
    """

    names: set[str]
    chains: set[tuple[str, ...]]
    values: list[Any]


Reader = Callable[[type, tuple[str, ...]], Methods]


def read_methods(kind: type, names: tuple[str, ...]) -> Methods:
    """Return what the methods of a class with these names use."""

    def members(names: Any) -> list[Any]:
        return [own[name] for own in map(attributes_of_class, kind.__mro__) for name in own.keys() & names]

    found = Methods(set(), set(), [])
    seen = set()
    waiting = members(names)
    while waiting:
        value = waiting.pop()
        if type(value) in (FunctionType, property, staticmethod, classmethod):
            value = inspect.unwrap(getattr(value, "fget", value))
        if type(value) is not FunctionType:
            found.values.append(value)
        elif value not in seen:
            seen.add(value)
            chains = set(_chains_in(value))
            found.names.update(bytecode.identifiers(value.__code__))
            found.chains.update(chains)
            waiting += [*members({chain[0] for chain in chains if chain}), *_constants_of(value)]
    return found


def _chains_in(function: FunctionType) -> Iterator[tuple[str, ...]]:
    """Yield the attributes that a function reads from its parameters, any of which may be the object."""
    parameters = bytecode.named_parameters(function.__code__)
    for code in bytecode.all_codes(function.__code__):
        yield from (
            read.name.attributes for read in bytecode.reads_in(code) if read.name.variable in parameters
        )


def _constants_of(function: FunctionType) -> Iterator[Any]:
    """Yield what a function uses besides its arguments, apart from the functions of other libraries."""
    yield from closure_of(function).values()
    literals = bytecode.string_literals(function.__code__)
    yield from literals if is_users_definition(function) else filter(FILE_NAME.fullmatch, literals)
    for code in bytecode.all_codes(function.__code__):
        for variable, *attributes in bytecode.dotted_reads(code):
            value: Any = function.__globals__.get(variable)
            while attributes and issubclass(type(value), ModuleType):
                value = vars(value).get(attributes.pop(0))
            is_function = type(value) is FunctionType
            if not is_function or value.__globals__ is function.__globals__ or is_users_definition(value):
                yield value


def _used_by(
    obj: object, methods: tuple[str, ...], names: set[str], methods_of: Reader, depth: int
) -> list[Any]:
    """Return the values that some methods use, also through the object's parts. Add to their `names`."""
    code = methods_of(type(obj), methods)
    names |= code.names
    values = list(code.values)
    for chain in code.chains if depth else ():
        value = obj
        for name in chain:
            attributes = attributes_of(value) or slots_of(value)
            if name not in attributes:
                values += [] if value is obj else _used_by(value, (name,), names, methods_of, depth - 1)
                break
            value = attributes[name]
            values.append(value)
    keys = [each for each in code.values if type(each) is str]
    return values + [each[key] for each in values if type(each) is dict for key in keys if key in each]


def written_with(
    obj: object, endings: tuple[str, ...], methods_of: Reader = read_methods
) -> list[Any] | None:
    """Return the values that some methods of an object use, or None if none of their calls may write."""
    names: set[str] = set()
    values = _used_by(obj, endings, names, methods_of, _DEEPEST)
    return values if WRITING.search(" ".join(names)) else None
