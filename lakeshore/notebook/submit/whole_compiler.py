"""Compile a whole cell into the code that `lakeshore.notebook.whole` runs on a worker."""

from __future__ import annotations

import ast
import copy
import operator
import sys
from collections.abc import Iterable
from types import CodeType
from typing import Any

from lakeshore.analysis.bytecode import inner_codes
from lakeshore.analysis.known_syntax import is_known
from lakeshore.analysis.parsing import compile_tree, future_flags, is_future_import
from lakeshore.analysis.scopes import SCOPES, as_module, awaits, bindings, has_star_import, yields
from lakeshore.analysis.tree_copies import copy_of
from lakeshore.notebook.whole import RESULT, WATCH

_ASSIGNED = "__lakeshore_assigned__"
"""Temporary variable for the value that a cell's last statement assigns to an attribute or item."""


def compile_module(tree: ast.Module, filename: str, *, flags: int = 0) -> CodeType:
    """Compile a cell as module-level code for `whole.start`.

    The value of the last expression or assignment becomes the result, except in an async generator. Python
    does not allow `yield` at module level, so a cell that yields becomes a function with global variables.
    """
    tree = with_value(tree)
    if yields(tree):
        return _compile_generator(tree, filename, flags)
    *body, last = tree.body
    if isinstance(last, ast.Expr):
        last = ast.copy_location(ast.Assign([ast.Name(RESULT, ast.Store())], last.value), last)
    return compile_tree(ast.fix_missing_locations(as_module(*body, last)), flags, filename)


def with_watched(tree: ast.Module, calls: Iterable[ast.Call]) -> ast.Module:
    """Return a copy of a cell that passes the values of the calls at these positions to `whole.WATCH`."""
    position = operator.attrgetter("lineno", "col_offset", "end_lineno", "end_col_offset")
    positions = set(map(position, calls))
    tree = copy_of(tree)
    for node in list(ast.walk(tree)):
        if isinstance(node, ast.Call) and position(node) in positions:
            node.func, node.args, node.keywords = ast.Name(WATCH, ast.Load()), [copy.copy(node)], []
    return tree


def _compile_generator(tree: ast.Module, filename: str, flags: int) -> CodeType:
    is_async = awaits(tree)
    flags |= future_flags(tree)
    rewriter = _ModuleToFunction(filename)
    body = [rewriter.visit(statement) for statement in tree.body if not is_future_import(statement)]
    last = body[-1]
    if isinstance(last, ast.Expr) and not is_async:  # an async generator cannot return a value
        settled = ast.Call(ast.Name(RESULT, ast.Load()), [last.value], [])
        body[-1] = ast.copy_location(ast.Return(settled), last)
    names = sorted(bindings(tree))
    if names:
        body.insert(0, ast.Global(names))
    arguments = ast.arguments([], [ast.arg(RESULT)], None, [], [], None, [])
    make = ast.AsyncFunctionDef if is_async else ast.FunctionDef
    function = make(name="cell", args=arguments, body=body, decorator_list=[])
    if sys.version_info >= (3, 12):
        function.type_params = []
    module = ast.fix_missing_locations(as_module(function))
    (code,) = inner_codes(compile_tree(module, flags, filename))
    return code.replace(co_name="<module>", co_qualname="<module>")


class _ModuleToFunction(ast.NodeTransformer):
    """Rewrites statements that are valid in a module but not in a function."""

    def __init__(self, filename: str) -> None:
        self.filename = filename

    def visit(self, node: ast.AST) -> Any:
        return node if isinstance(node, SCOPES) or not is_known(node) else super().visit(node)

    def visit_Return(self, node: ast.Return) -> Any:
        place = self.filename, node.lineno, node.col_offset + 1, None
        raise SyntaxError("'return' outside function", place)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> Any:
        if not isinstance(node.target, ast.Name):
            return node
        if node.value is None:
            return ast.copy_location(ast.Pass(), node)
        return ast.copy_location(ast.Assign([node.target], self.visit(node.value)), node)

    def visit_Import(self, node: ast.Import | ast.ImportFrom) -> Any:
        if not has_star_import(node) and not getattr(node, "is_lazy", False):
            return node
        return _statement_at(f"exec({ast.unparse(node)!r}, globals())", node)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> Any:
        return self.visit_Import(node)


def _statement_at(source: str, place: ast.AST) -> ast.stmt:
    """Parse a generated statement, and give all its parts the location of `place`."""
    statement = ast.parse(source).body[0]
    for node in ast.walk(statement):
        ast.copy_location(node, place)
    return statement


def with_value(tree: ast.Module) -> ast.Module:
    """Return the cell with the value of its final assignment appended as an expression."""
    last = tree.body[-1]
    variables = variables_assigned_last(tree)
    if not variables:
        if not isinstance(last, ast.Assign):
            return tree
        variables = _ASSIGNED
        last = ast.copy_location(
            ast.Assign([ast.Name(_ASSIGNED, ast.Store()), *last.targets], last.value), last
        )
    end = _statement_at(variables, last)
    return ast.fix_missing_locations(ast.Module([*tree.body[:-1], last, end], tree.type_ignores))


def variables_assigned_last(tree: ast.Module) -> str:
    """Return the variables that a cell's last statement assigns as an expression, or an empty string."""
    match tree.body[-1]:
        case (
            ast.Assign(targets=[target, *_])
            | ast.AugAssign(target=target)
            | ast.AnnAssign(target=target, value=ast.expr())
        ) if _has_names_alone(target):
            return ast.unparse(target)
    return ""


def _has_names_alone(target: ast.expr) -> bool:
    allowed = (ast.Name, ast.Tuple, ast.List, ast.Starred, ast.Store)
    return all(isinstance(node, allowed) for node in ast.walk(target))
