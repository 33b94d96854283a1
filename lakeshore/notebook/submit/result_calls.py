"""Support `result_of(job)` in a whole cell: the cell's job depends on that job and receives its result.

Each such call is evaluated in the notebook and replaced by a variable that is sent with the job. The worker
fetches the result when it loads the job.
"""

from __future__ import annotations

import ast
import contextlib
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from IPython.core.error import UsageError

from lakeshore.analysis.scopes import loads
from lakeshore.analysis.tree_copies import copy_of
from lakeshore.functions.thunk import result_of
from lakeshore.notebook.submit.source import Source

_SUBMITS = frozenset({"thunk", "submit", "submit_many", "map", "remote", "schedule"})
"""In the arguments of these functions, `result_of` is meant for a job that the cell itself submits."""
_PLAIN = (
    *(ast.Name, ast.Constant, ast.Attribute, ast.Subscript, ast.Slice, ast.List, ast.Tuple, ast.Dict),
    *(ast.UnaryOp, ast.USub, ast.Load),
)
"""The node types allowed in an argument that is evaluated in the notebook."""


def with_results(source: Source, namespace: Mapping[str, Any]) -> tuple[Source, dict[str, Any], list[str]]:
    """Replace `result_of(…)` calls by variables. Return the cell, their values, and hints on other calls."""
    if "result_of" not in source.text:
        return source, {}, []
    rewriter = _Rewriter(source, namespace)
    tree = rewriter.visit(copy_of(source.tree))
    return replace(source, tree=tree), rewriter.values, rewriter.hints


@contextlib.contextmanager
def lent(namespace: dict[str, Any], values: Mapping[str, Any]) -> Iterator[None]:
    """Add these variables to the notebook's namespace while the cell is serialized."""
    namespace.update(values)
    try:
        yield
    finally:
        for name in values:
            namespace.pop(name, None)


class _Rewriter(ast.NodeTransformer):
    def __init__(self, source: Source, namespace: Mapping[str, Any]) -> None:
        self.source = source
        self.namespace = namespace
        self.values: dict[str, Any] = {}
        self.hints: list[str] = []
        self.own = set(source.bound)
        """The names that the cell binds, in any scope."""
        for node in ast.walk(source.tree):
            match node:
                case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                    self.own.add(name)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        match node:
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _SUBMITS:
                return node
            case ast.Call(args=[argument], keywords=[]) if self.is_result_of(node.func):
                return self.replaced(node, argument)
        return self.generic_visit(node)

    def is_result_of(self, func: ast.expr) -> bool:
        match func:
            case ast.Name(id=name) if name not in self.own:
                return self.namespace.get(name) is result_of
            case ast.Name(id="result_of"):
                nodes = self.source.bound.get("result_of", [func])
                return all(isinstance(node, ast.ImportFrom) and node.module == "lakeshore" for node in nodes)
            case ast.Attribute(value=ast.Name(id=name), attr="result_of"):
                return name == "lakeshore" or self.namespace.get(name) is sys.modules["lakeshore"]
        return False

    def replaced(self, call: ast.Call, argument: ast.expr) -> ast.expr:
        text = ast.unparse(call)
        if loads(argument) & self.own or not all(isinstance(node, _PLAIN) for node in ast.walk(argument)):
            self.hints.append(
                f"line {call.lineno}: {text} returns a placeholder instead of the result, because its "
                "argument is computed inside the job. Assign the results in an earlier cell, such as "
                "values = result_of(jobs), and use that variable here"
            )
            return call
        try:
            value = result_of(eval(ast.unparse(argument), dict(self.namespace)))  # noqa: S307 - the user's own
        except Exception as error:
            raise UsageError(
                f"line {call.lineno}: {text} failed with {type(error).__name__}: {error}"
            ) from error
        name = f"__lakeshore_result_of_{len(self.values)}__"
        self.values[name] = value
        return ast.copy_location(ast.Name(name, ast.Load()), call)
