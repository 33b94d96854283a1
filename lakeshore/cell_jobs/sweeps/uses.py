"""Find how code uses a variable or a part of one, such as ``cfg.lr``, also in the functions that it calls."""

from __future__ import annotations

import ast
import enum
from collections.abc import Callable, Iterator, Sequence
from types import FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.scopes import FUNCTIONS, as_module, bindings, own_nodes
from lakeshore.analysis.syntax import Function, called_name, functions_of, parents_in
from lakeshore.analysis.top_values import Path

_PRINTERS: Final = frozenset(
    {"print", "pprint", "display", "debug", "info", "warning", "set_description", "title", "suptitle"}
)
_FORMATTING: Final = (ast.FormattedValue, ast.JoinedStr, ast.keyword)


class Kind(enum.Enum):
    """What code does with a value."""

    READS = enum.auto()
    MAY_READ = enum.auto()
    """It hands the value's owner to code that cannot be followed."""
    PRINTS = enum.auto()
    OVERWRITES = enum.auto()


class Use(NamedTuple):
    """One use of a value, at the largest expression that leads to it."""

    kind: Kind
    node: ast.expr


class UseFinder:
    """Finds the uses of one path.

    Parameters
    ----------
    cell : ast.Module
        The cell, whose functions replace those of the `namespace`.
    is_data : callable
        Returns whether a path is a stored value, so that reading it cannot involve its siblings.
    """

    def __init__(
        self, path: Path, cell: ast.Module, namespace: dict[str, Any], is_data: Callable[[Path], bool]
    ) -> None:
        self._path = path
        self._bound = bindings(cell)
        self._namespace = namespace
        self._is_data = is_data
        self._followed: set[tuple[ast.AST, str, int]] = set()

    def uses_in(self, trees: Sequence[ast.AST], name: str, depth: int = 1) -> Iterator[Use]:
        """Yield the uses in code in which the variable `name` stands for the path's first `depth` steps."""
        parents = parents_in(trees)
        for tree in trees:
            for node in _loads(tree, name):
                yield from self._uses_from(node, depth, parents)

    def _uses_from(self, node: ast.expr, depth: int, parents: dict[ast.AST, ast.AST]) -> Iterator[Use]:
        while depth < len(self._path):
            access = _access_of(node, parents)
            if access is None:
                yield from self._uses_of_owner(node, depth, parents)
                return
            step, node = access
            if step != self._path[depth]:
                is_entry = not isinstance(node, ast.Attribute) or self._is_data((*self._path[:depth], step))
                if not is_entry:
                    yield Use(Kind.MAY_READ, node)
                return
            depth += 1
        is_target = isinstance(getattr(node, "ctx", None), ast.Store)
        if is_target and not isinstance(parents.get(node), ast.AugAssign):
            yield Use(Kind.OVERWRITES, node)
        else:
            yield Use(Kind.PRINTS if _is_printed(node, parents) else Kind.READS, node)

    def _uses_of_owner(self, node: ast.expr, depth: int, parents: dict[ast.AST, ast.AST]) -> Iterator[Use]:
        """Yield the uses that follow from handing on an object that contains the value."""
        if _is_printed(node, parents):
            yield Use(Kind.PRINTS, node)
            return
        receiver = self._receiver(node, parents)
        if receiver is None:
            yield Use(Kind.MAY_READ, node)
        elif (*receiver, depth) not in self._followed:
            self._followed.add((*receiver, depth))
            function, parameter = receiver
            for use in self.uses_in(body_of(function), parameter, depth):
                yield Use(Kind.MAY_READ if use.kind is Kind.OVERWRITES else use.kind, node)

    def _receiver(self, node: ast.expr, parents: dict[ast.AST, ast.AST]) -> tuple[Function, str] | None:
        """Return the function of the notebook that an argument is passed to, and its parameter."""
        parent = parents.get(node)
        call = parents.get(parent) if isinstance(parent, ast.keyword) else parent
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
            return None
        function = self._definition(call.func.id)
        if function is None or getattr(function, "decorator_list", None):
            return None
        positional = [each.arg for each in (*function.args.posonlyargs, *function.args.args)]
        if isinstance(parent, ast.keyword):
            names = [*positional, *(each.arg for each in function.args.kwonlyargs)]
            return (function, str(parent.arg)) if parent.arg in names else None
        if node not in call.args[: len(positional)] or ast.Starred in map(type, call.args):
            return None
        return function, positional[call.args.index(node)]

    def _definition(self, name: str) -> Function | None:
        value = self._namespace.get(name)
        found: Sequence[ast.AST] = self._bound.get(name, [])
        if not found and type(value) is FunctionType and value.__globals__ is self._namespace:
            found = functions_of(value.__code__)
        return found[0] if len(found) == 1 and isinstance(found[0], Function) else None


def body_of(function: Function) -> list[ast.AST]:
    """Return the statements of a function, or the expression of a lambda."""
    return [function.body] if isinstance(function, ast.Lambda) else list(function.body)


def _loads(node: ast.AST, name: str) -> Iterator[ast.Name]:
    """Yield the reads of a variable, except in the functions that have a local variable of that name."""
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Name(ctx=ast.Load()) if node.id == name:
            yield node
        case ast.AugAssign(target=ast.Name() as target) if target.id == name:
            yield target
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda() if _is_local(name, node):
            children = [child for child in children if child not in body_of(node)]
    for child in children:
        yield from _loads(child, name)


def _is_local(name: str, function: Function) -> bool:
    if any(isinstance(node, ast.arg) and node.arg == name for node in ast.walk(function.args)):
        return True
    if not isinstance(function, FUNCTIONS):
        return False
    body = as_module(*function.body)
    declared = (node.names for node in own_nodes(body) if isinstance(node, (ast.Global, ast.Nonlocal)))
    return name in bindings(body) and not any(name in names for names in declared)


def _access_of(node: ast.expr, parents: dict[ast.AST, ast.AST]) -> tuple[str | int, ast.expr] | None:
    """Return the attribute or constant key that is taken of an expression, and the expression that does."""
    parent = parents.get(node)
    match parent, parents.get(parent or node):
        case ast.Attribute(attr="get"), ast.Call(args=[ast.Constant(value=str(key)), *_]) as call if (
            call.func is parent
        ):
            return key, call
        case ast.Attribute() as attribute, _:
            return attribute.attr, attribute
        case ast.Subscript(slice=ast.Constant(value=str() | int() as step)) as subscript, _:
            return step, subscript
    return None


def _is_printed(node: ast.AST, parents: dict[ast.AST, ast.AST]) -> bool:
    parent = parents.get(node)
    while isinstance(parent, _FORMATTING):
        parent = parents.get(parent)
    has_file = any(each.arg == "file" for each in getattr(parent, "keywords", ()))
    return called_name(parent) in _PRINTERS and not has_file
