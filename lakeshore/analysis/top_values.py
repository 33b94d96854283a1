"""Finds the values that a cell sets at its top, which is everything before its first loop."""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Any, Final, NamedTuple

from lakeshore.analysis.scopes import as_module, own_nodes
from lakeshore.analysis.syntax import assigned_pairs

Path = tuple[str | int, ...]
"""A variable's name, followed by attributes, keys and indexes. ``cfg.lr`` and ``cfg["lr"]`` are the same."""

_LOOPS: Final = (ast.For, ast.AsyncFor, ast.While)
_ARITHMETIC: Final[dict[type[ast.operator], Callable[[Any, Any], Any]]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Pow: operator.pow,
}
_LARGEST_OPERAND: Final = 2**63
_LARGEST_EXPONENT: Final = 64


class TopValue(NamedTuple):
    """An expression that gives a variable, or a part of one, its value.

    Attributes
    ----------
    index_in_cell : int
        The position of its statement in the cell.
    node : ast.expr or ast.ClassDef
        A class is the value of its own name, and has the values of its attributes.
    """

    path: Path
    node: ast.expr | ast.ClassDef
    index_in_cell: int


def top_values(tree: ast.Module) -> list[TopValue]:
    """Return the assignments at the top of a cell in order, each followed by the entries of its value."""
    return assigned_values(as_module(*takewhile(_has_no_loop, tree.body)))


def _has_no_loop(statement: ast.stmt) -> bool:
    return not any(isinstance(node, _LOOPS) for node in own_nodes(as_module(statement)))


def assigned_values(tree: ast.Module) -> list[TopValue]:
    """Like `top_values`, but for all unindented statements of a cell."""
    return [
        TopValue(path, node, index)
        for index, statement in enumerate(tree.body)
        for path, node in _assigned_by(statement, ())
    ]


def _assigned_by(statement: ast.stmt, owner: Path) -> Iterator[tuple[Path, ast.expr | ast.ClassDef]]:
    for target, value in assigned_pairs(statement):
        path = path_of(target)
        if path is not None:
            yield from _with_entries((*owner, *path), value)
    if isinstance(statement, ast.ClassDef):
        yield (*owner, statement.name), statement
        for inner in statement.body:
            yield from _assigned_by(inner, (*owner, statement.name))


def _with_entries(path: Path, value: ast.expr) -> Iterator[tuple[Path, ast.expr]]:
    yield path, value
    match value:
        case ast.Dict(keys=keys, values=values):
            for key, item in zip(keys, values, strict=True):
                if isinstance(key, ast.Constant) and isinstance(key.value, (str, int)):
                    yield from _with_entries((*path, key.value), item)
        case ast.Call(args=[], keywords=keywords):  # such as `dict(lr=0.1)` or `Config(lr=0.1)`
            for keyword in keywords:
                if keyword.arg is not None:
                    yield from _with_entries((*path, keyword.arg), keyword.value)


def path_of(node: ast.AST) -> Path | None:
    """Return the path of an expression such as ``cfg.optimizer["lr"]``, or None for any other."""
    match node:
        case ast.Name(id=name):
            return (name,)
        case ast.Attribute(owner, step) | ast.Subscript(owner, ast.Constant(str() | int() as step)):
            start = path_of(owner)
            return None if start is None else (*start, step)
    return None


def name_of(path: Path) -> str:
    """Return a path as it is shown in tables, such as ``cfg.layers[0]``."""
    steps = (f".{step}" if isinstance(step, str) else f"[{step}]" for step in path[1:])
    return f"{path[0]}{''.join(steps)}"


def starts_with(path: Path, start: Path) -> bool:
    """Return whether a path is `start` or leads to a part of it."""
    return path[: len(start)] == start


def constant_of(node: ast.expr) -> Any:
    """Return the value of a literal, or of arithmetic such as ``10**-3``. Raise `ValueError` otherwise."""
    try:
        if not isinstance(node, ast.BinOp):
            return ast.literal_eval(node)
        left = constant_of(node.left)
        right = constant_of(node.right)
        limit = _LARGEST_EXPONENT if isinstance(node.op, ast.Pow) else _LARGEST_OPERAND
        if abs(left) <= _LARGEST_OPERAND and abs(right) <= limit:
            return _ARITHMETIC[type(node.op)](left, right)
    except (TypeError, KeyError, ArithmeticError, RecursionError):
        pass
    raise ValueError("not a constant")
