"""Finds the syntax tree of compiled code, in the source that `linecache` has for its file."""

from __future__ import annotations

import ast
import bisect
import functools
import linecache
from collections.abc import Iterator
from types import CodeType

from lakeshore.analysis.parsing import parse_source

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


@functools.lru_cache(maxsize=64)
def parsed(text: str) -> list[ast.stmt]:
    """Return the statements of a source, or none if it is invalid. Callers must not change them."""
    tree = parse_source(text)
    return [] if tree is None else tree.body


def statements_in(file: str) -> list[ast.stmt]:
    """Return the top-level statements of a file or a cell, or none if its source is not available."""
    return parsed("".join(linecache.getlines(file)))


def statements_of(code: CodeType) -> list[ast.stmt]:
    """Return the statements of a cell from which a shell has compiled `code`."""
    places = {(line, column) for line, _, column, _ in code.co_positions() if line and column is not None}
    nodes = statements_in(code.co_filename)
    found = []
    for place in sorted(places):
        n = bisect.bisect_right(nodes, place, key=lambda node: (node.lineno, node.col_offset)) - 1
        if n >= 0 and place < (nodes[n].end_lineno or 0, nodes[n].end_col_offset or 0):
            found.append(nodes[n])
    return list(dict.fromkeys(found))


def first_line_of(node: ast.stmt | ast.expr) -> int:
    """Return the line on which a node starts, including its decorators."""
    return min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))


def source_of(statement: ast.stmt, lines: list[str]) -> str:
    """Return the text of a top-level statement, given the lines of its cell with their line breaks."""
    own = [
        line.encode(errors="replace") for line in lines[first_line_of(statement) - 1 : statement.end_lineno]
    ]
    own[-1] = own[-1][: statement.end_col_offset]
    return b"".join(own)[statement.col_offset :].decode()


def last_name(node: ast.AST | None) -> str:
    """Return the name of a variable or an attribute, or the key in ``log["start"]``. Otherwise return ""."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(str(name))):
            return name
    return ""


def called_name(node: ast.AST | None) -> str:
    """Return the `last_name` of the function in a call, or "" for any other node."""
    return last_name(node.func) if isinstance(node, ast.Call) else ""


def root_name(node: ast.expr) -> str:
    """Return the variable with which an expression such as ``a.b[0].c`` starts, or else an empty string."""
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def assigned_pairs(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each target of an assignment with its expression. ``a, b = 1, 2`` has two such pairs."""
    match node:
        case ast.Assign(targets=targets, value=value):
            for target in targets:
                yield from _paired(target, value)
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            yield target, value


def _paired(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.expr, ast.expr]]:
    if isinstance(target, (ast.Tuple, ast.List)) and isinstance(value, (ast.Tuple, ast.List)):
        has_star = any(isinstance(each, ast.Starred) for each in (*target.elts, *value.elts))
        if len(target.elts) == len(value.elts) and not has_star:
            for pair in zip(target.elts, value.elts, strict=True):
                yield from _paired(*pair)
    else:
        yield target, value
