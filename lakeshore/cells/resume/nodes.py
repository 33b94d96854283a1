"""The names that rewritten code uses, and the syntax nodes that refer to them."""

from __future__ import annotations

import ast
import copy
from typing import Any, Final, NamedTuple, TypeVar

FLOW: Final = "__lakeshore_flow__"
LOOPS: Final = "__lakeshore_loops__"
HELD: Final = "__lakeshore_held__"
OPEN: Final = "__lakeshore_open__"
ISLICE: Final = "__lakeshore_islice__"
MOST_DEPTH: Final = 3
"""The number of nested loops that get save points."""

Node = TypeVar("Node", bound=ast.AST)


class Slot(NamedTuple):
    """A value that the interpreter would keep on its stack while a statement runs.

    Attributes
    ----------
    key : int
        Its key in ``HELD``.
    name : str
        Identifies it within its cell or function, in every attempt.
    kind : {"iterator", "manager", "operand", "loop", "entry"}
    """

    key: int
    name: str
    kind: str
    line: int


def named(name: str) -> ast.expr:
    """Return an expression that reads a name."""
    return ast.Name(name, ast.Load())


def held(key: int, context: type[ast.expr_context] = ast.Load) -> ast.Subscript:
    """Return ``HELD[key]``."""
    return ast.Subscript(named(HELD), ast.Constant(key), context())


def is_held(key: int) -> ast.expr:
    """Return ``key in HELD``."""
    return ast.Compare(ast.Constant(key), [ast.In()], [named(HELD)])


def method_call(owner: ast.expr, method: str, *arguments: ast.expr | int | str) -> ast.expr:
    """Return ``owner.method(*arguments)``."""
    nodes = [each if isinstance(each, ast.expr) else ast.Constant(each) for each in arguments]
    return ast.Call(ast.Attribute(owner, method, ast.Load()), nodes, [])


def flow_call(method: str, *arguments: ast.expr) -> ast.expr:
    """Return ``FLOW.method(*arguments)``."""
    return method_call(named(FLOW), method, *arguments)


def changed(node: Node, **fields: Any) -> Node:
    """Return a copy of a node with other fields."""
    new = copy.copy(node)
    vars(new).update(fields)
    return new


def at(like: ast.AST, new: Node) -> Node:
    """Give the new parts of a node the location of another node, so that tracebacks show the user's code."""
    if hasattr(new, "lineno"):
        return new
    ast.copy_location(new, like)
    for child in ast.iter_child_nodes(new):
        at(like, child)
    return new
