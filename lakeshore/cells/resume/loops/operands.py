"""The order in which Python evaluates the parts of an expression, and the calls that can be entered."""

from __future__ import annotations

import ast
import builtins
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.cells.resume.loops import phases
from lakeshore.cells.resume.nodes import MOST_DEPTH, changed

_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    ast.Attribute: ("value",),
    ast.Await: ("value",),
    ast.BinOp: ("left", "right"),
    ast.Call: ("func", "args", "keywords"),
    ast.FormattedValue: ("value",),
    ast.JoinedStr: ("values",),
    ast.List: ("elts",),
    ast.Starred: ("value",),
    ast.Subscript: ("value", "slice"),
    ast.Tuple: ("elts",),
    ast.UnaryOp: ("operand",),
    ast.keyword: ("value",),
}
"""The nodes that always evaluate these fields, in this order."""
_MORE_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    ast.NamedExpr: ("value",),
    ast.Set: ("elts",),
    ast.Yield: ("value",),
}
"""The same for nodes that are searched only for calls, since stored snapshots depend on the loops found."""
_BUILTIN_NAMES: Final = frozenset(dir(builtins))
_BUILTIN_METHODS: Final = frozenset({*dir(list), *dir(dict), *dir(set), *dir(str)})
_ADDED_BUILTINS: Final = frozenset({"_", "display", "get_ipython"})
"""A process may or may not have these, but all attempts must number the calls alike."""
_MOST_CALLS: Final = 32
_MOST_LEVELS: Final = 40
"""The calls within a larger or deeper expression are left alone, since rewriting them is recursive."""


def operands_of(node: Any) -> list[Any]:
    """Return the parts that a node always evaluates, in their order, as far as they may contain loops."""
    if isinstance(node, ast.Dict) and all(node.keys):
        return all_operands_of(node)
    if isinstance(node, ast.Compare):
        return [node.left, node.comparators[0]]
    return _values_of(node, _FIELDS)


def all_operands_of(node: Any) -> list[Any]:
    """Return the parts that a node always evaluates, in their order."""
    if isinstance(node, ast.Dict):
        return [each for pair in zip(node.keys, node.values, strict=True) for each in pair if each]
    return operands_of(node) or _values_of(node, _MORE_FIELDS)


def _values_of(node: Any, fields: dict[type, tuple[str, ...]]) -> list[Any]:
    values = (getattr(node, name) for name in fields.get(type(node), ()))
    return [each for value in values for each in (value if isinstance(value, list) else [value]) if each]


def with_operands(node: Any, new: dict[Any, Any]) -> Any:
    """Return a copy of a node in which some parts are replaced."""
    fields = {}
    for name, value in ast.iter_fields(node):
        fields[name] = (
            [new.get(each, each) for each in value] if type(value) is list else new.get(value, value)
        )
    return changed(node, **fields)


def seems_builtin(function: ast.expr) -> bool:
    """Return whether a callee is not worth examining. A wrong answer only costs its save points."""
    if isinstance(function, ast.Attribute):
        return function.attr in _BUILTIN_METHODS
    return isinstance(function, ast.Name) and function.id in _BUILTIN_NAMES


def calls_within(node: ast.expr | None, depth: int, but: ast.Call | None = None) -> list[ast.Call]:
    """Return the calls that can be entered in an expression within `depth` loops, apart from one."""
    calls: list[ast.Call] = []
    waiting: list[tuple[Any, int, int]] = [(node, depth, 0)] if node is not None else []
    while waiting:
        each, loops, level = waiting.pop()
        if level > _MOST_LEVELS or len(calls) > _MOST_CALLS:
            return []
        if each is not but and loops < MOST_DEPTH and _may_be_users(each):
            calls.append(each)
        waiting += [(part, loops + more, level + 1) for part, more in _parts_of(each)]
    return calls


def _may_be_users(node: Any) -> bool:
    if not isinstance(node, ast.Call) or seems_builtin(node.func):
        return False
    return getattr(node.func, "id", None) not in _ADDED_BUILTINS


def _parts_of(node: Any) -> Iterator[tuple[Any, int]]:
    """Yield the parts that run in the node's own call, each with the number of loops that the node adds."""
    if isinstance(node, ast.IfExp):
        yield from ((part, 0) for part in (node.test, node.body, node.orelse))
    elif isinstance(node, ast.BoolOp):
        yield from ((part, 0) for part in node.values)
    elif type(node) in phases.KINDS and phases.is_supported(node):
        yield node.generators[0].iter, 0
        elements = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
        yield from ((part, 1) for part in elements if part is not None)
    else:
        yield from ((part, 0) for part in all_operands_of(node))
