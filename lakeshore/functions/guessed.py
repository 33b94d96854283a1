"""Finds possible credentials in the functions and classes that `submit` or `run` would send on a guess."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import io
import linecache
import re
import tokenize
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.excerpts import excerpt
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.syntax import last_name, parsed
from lakeshore.base.credentials import has_credential_form, is_possible_credential

_Named = tuple[str, object]
_VARIABLE: Final = re.compile(r"= *[A-Za-z_.]+(?![\w-])")
"""In code that has become a comment, a value that is no literal, as in ``token=self.token``."""
_WITH_DEFAULT: Final = ("get", "getenv", "setdefault")


def definition_has_credential(definition: object) -> bool:
    """Return whether a function or a class itself may contain a credential. Its globals do not count."""
    if type(definition) is FunctionType:
        is_users = is_users_module(definition.__globals__.get("__name__"))
        if is_users and _code_has_credential(definition.__code__, definition.__code__.co_filename):
            return True
        return _any_credential(_values_of_function(definition))
    return issubclass(type(definition), type) and _any_credential(_values_of_class(definition))


def _any_credential(values: Iterator[_Named]) -> bool:
    # In ``PASSWORD = "password"``, the value only spells the name of a field or a column.
    return any(
        is_possible_credential(name, value)
        for name, value in values
        if not (type(value) is str and name == value.upper())
    )


def _values_of_function(function: FunctionType) -> Iterator[_Named]:
    code = function.__code__
    parameters = bytecode.positional_parameters(code)
    yield from zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False)
    yield "", function.__kwdefaults__
    yield "", vars(function)
    for name, cell in zip(bytecode.closure_variables(code), function.__closure__ or (), strict=False):
        if name == "__classdict__":  # the annotations of Python 3.14 refer to a class that is judged itself
            continue
        with contextlib.suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents


def _values_of_class(cls: Any) -> Iterator[_Named]:
    if issubclass(cls, enum.Enum):
        yield from ((name, member._value_) for name, member in cls.__members__.items())
        return
    for name, value in vars(cls).copy().items():
        if type(value) is dict and name.endswith("fields__"):  # the declared fields of a record
            yield from ((str(key), getattr(field, "default", None)) for key, field in value.items())
        elif name == "__doc__" or not name.endswith("__"):
            yield name, value


@functools.lru_cache(maxsize=4096)
def _code_has_credential(code: CodeType, file: str) -> bool:
    """Judge the source that is stored for a function. That of a method includes its whole class."""
    source = excerpt("".join(linecache.getlines(file)), frozenset([code]))
    if _source_has_credential(source):
        return True
    # Without a source, the strings have no names. A file may also have been edited since its import.
    has_source = bool(parsed(source))
    judge = has_credential_form if has_source else functools.partial(is_possible_credential, "")
    return any(map(judge, bytecode.string_literals(code)))


@functools.lru_cache(maxsize=256)
def _source_has_credential(source: str) -> bool:
    statements = parsed(source)
    if not statements:
        return False
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    comments = (token.string for token in tokens if token.type == tokenize.COMMENT)
    if any(has_credential_form(_VARIABLE.sub("", comment)) for comment in comments):
        return True
    return _any_credential(_literals_in(statements))


def _literals_in(statements: list[ast.stmt]) -> Iterator[_Named]:
    """Yield each literal once, with the name that the code gives it."""
    waiting: list[tuple[str, ast.AST]] = [("", statement) for statement in statements]
    while waiting:
        name, node = waiting.pop()
        if isinstance(node, (ast.Constant, ast.Tuple, ast.List, ast.Set, ast.Dict)):
            with contextlib.suppress(ValueError, TypeError):  # a part of it is computed
                yield name, ast.literal_eval(node)
                continue
        names = {id(child): each for each, child in _named_children(node, name)}
        waiting += [(names.get(id(child), ""), child) for child in ast.iter_child_nodes(node)]


def _named_children(node: ast.AST, name: str) -> Iterator[tuple[str, ast.AST | None]]:
    match node:
        case ast.keyword(str(keyword), value):
            yield keyword, value
        case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, value):
            yield last_name(target), value
        case ast.Dict(keys, values):
            for key, item in zip(keys, values, strict=True):
                yield str(key.value) if isinstance(key, ast.Constant) else "", item
        case ast.arguments(posonlyargs=first, args=others, defaults=defaults):
            parameters = [each.arg for each in (*first, *others)]
            yield from zip(reversed(parameters), reversed(defaults), strict=False)
            yield from zip((each.arg for each in node.kwonlyargs), node.kw_defaults, strict=True)
        case ast.Call(function, [ast.Constant(str(key)), default]) if last_name(function) in _WITH_DEFAULT:
            yield key, default
        case ast.BoolOp(values=values):  # as in ``password = password or "…"``
            yield name, values[-1]
