"""Find the jobs for which a whole cell calls `result_of`. Its job waits for them, and gets their results."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore import wire
from lakeshore.analysis.scopes import loads
from lakeshore.functions.thunk import result_of

_SUBMITS: Final = frozenset({"thunk", "submit", "submit_many", "map", "remote", "schedule"})
"""In the arguments of these functions, `result_of` is meant for a job that the cell itself submits."""


def needed_results(tree: ast.Module, namespace: Mapping[str, Any]) -> list[str]:
    """Return the ids that a cell passes to `result_of`. Reject a call whose argument only the job knows."""
    own = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and type(node.ctx) is ast.Store}
    own |= {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)}
    ids = []
    for call in _calls(tree, namespace):
        (argument,) = call.args
        place = f"line {call.lineno}: {ast.unparse(call)}"
        if loads(argument) & own or any(isinstance(node, ast.Call) for node in ast.walk(argument)):
            if any(isinstance(node, ast.Call) and _submits(node) for node in ast.walk(tree)):
                continue
            raise UsageError(
                f"{place} cannot give the result, because its argument is computed inside the job. Assign "
                "the results in an earlier cell, such as values = result_of(jobs), and use that variable here"
            )
        try:
            value = result_of(eval(ast.unparse(argument), dict(namespace)))  # noqa: S307 - the user's own
        except Exception as error:
            raise UsageError(f"{place} failed with {type(error).__name__}: {error}") from error
        ids += wire.results_in(wire.pack(value))
    return ids


def _submits(call: ast.Call) -> bool:
    return getattr(call.func, "id", getattr(call.func, "attr", None)) in _SUBMITS


def _calls(node: ast.AST, namespace: Mapping[str, Any]) -> Iterator[ast.Call]:
    match node:
        case ast.Call() if _submits(node):
            return
        case ast.Call(func=ast.Name(id=name), args=[_]):
            if namespace.get(name, result_of if name == "result_of" else None) is result_of:
                yield node
        case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="result_of"), args=[_]):
            if name == "lakeshore" or namespace.get(name) is sys.modules["lakeshore"]:
                yield node
    for child in ast.iter_child_nodes(node):
        yield from _calls(child, namespace)
