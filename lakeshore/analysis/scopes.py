"""Finds the nodes of a syntax tree that belong to one scope, and the names that they bind."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Final

FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINITIONS: Final = (*FUNCTIONS, ast.ClassDef)
_EAGER_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp)
COMPREHENSIONS: Final = (*_EAGER_COMPREHENSIONS, ast.GeneratorExp)
SCOPES: Final = (*DEFINITIONS, ast.Lambda, *COMPREHENSIONS)
"""Nodes that have their own scope."""


def as_module(*statements: ast.stmt) -> ast.Module:
    """Return a module of statements. Pass that to the functions here to stay outside a definition's body."""
    return ast.Module(list(statements), [])


def own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yield `node` and its descendants in source order, except what is inside a nested scope."""
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, SCOPES):
            yield from own_nodes(child)
        elif isinstance(child, DEFINITIONS):
            yield child
        elif isinstance(child, COMPREHENSIONS):
            # In a comprehension, `:=` binds a name of the enclosing scope, and `await` suspends that scope.
            yield from (inner for inner in ast.walk(child) if isinstance(inner, (ast.NamedExpr, ast.Await)))


def bindings(tree: ast.AST) -> dict[str, list[ast.AST]]:
    """Map each name that a scope binds or deletes to the nodes that do so, in source order.

    Each node is the def, class or import statement, the value in ``name = value``, or else the name itself.
    """
    found: dict[str, list[ast.AST]] = {}
    recorded: set[ast.AST] = set()  # the targets of the assignments that were already seen
    for node in own_nodes(tree):
        if node in recorded:
            continue
        match node:
            case ast.Assign(targets=[ast.Name(id=name) as target]):
                recorded.add(target)
                found.setdefault(name, []).append(node.value)
            case ast.NamedExpr(target=target):
                recorded.add(target)
                found.setdefault(target.id, []).append(target)
            case _:
                for name in names_bound_by(node):
                    found.setdefault(name, []).append(node)
    return found


def names_bound_by(node: ast.AST) -> list[str]:
    """Return the names that one node binds or deletes, without the nodes below it."""
    match node:
        case ast.Name(id=name, ctx=ast.Store() | ast.Del()):
            return [name]
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return [name]
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            return [name_of_alias(alias) for alias in aliases if alias.name != "*"]
        case ast.ExceptHandler(name=str(name)) | ast.MatchMapping(rest=str(name)):
            return [name]
        case ast.MatchAs(name=str(name)) | ast.MatchStar(name=str(name)):
            return [name]
    return []


def name_of_alias(alias: ast.alias) -> str:
    """Return the name that one item of an import statement binds."""
    return alias.asname or alias.name.partition(".")[0]


def leaves_unbound(binding: ast.AST) -> bool:
    """Return whether a node of `bindings` leaves its name without a value, as `del` and `except … as` do."""
    if isinstance(binding, ast.Name):
        return isinstance(binding.ctx, ast.Del)
    return isinstance(binding, ast.ExceptHandler)


def has_star_import(tree: ast.AST) -> bool:
    """Return whether code has a ``from module import *``, which binds names that `bindings` cannot list."""
    return any(isinstance(node, ast.alias) and node.name == "*" for node in own_nodes(tree))


def loads(tree: ast.AST) -> set[str]:
    """Return every name that is read inside `tree`, in any scope, even if it is a local variable."""
    return names_in([tree], ast.Load)


def names_in(trees: Iterable[ast.AST], context: type[ast.expr_context]) -> set[str]:
    """Return the variables that some code loads, stores or deletes, in any scope."""
    names = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, context)}


def yields(tree: ast.AST) -> bool:
    """Return whether a scope has a `yield` of its own."""
    return any(isinstance(node, (ast.Yield, ast.YieldFrom)) for node in own_nodes(tree))


def awaits(tree: ast.AST) -> bool:
    """Return whether running a scope needs an event loop."""
    for node in own_nodes(tree):
        if isinstance(node, (ast.Await, ast.AsyncFor, ast.AsyncWith)):
            return True
        if any(map(_is_async_comprehension, ast.iter_child_nodes(node))):
            return True
    return False


def _is_async_comprehension(node: ast.AST) -> bool:
    if not isinstance(node, _EAGER_COMPREHENSIONS):  # a generator expression runs later
        return False
    return any(isinstance(inner, ast.comprehension) and inner.is_async for inner in ast.walk(node))
