"""Reduces a cell to some of its definitions, since the code around them may contain credentials.

The definitions keep their lines and columns, and the result is still valid Python, so that tracebacks,
`inspect` and the rewriting of resumable functions work with it.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Collection, Iterator
from types import CodeType
from typing import Any

from lakeshore.analysis.syntax import Function, first_line_of, parsed


@functools.lru_cache(maxsize=256)
def excerpt(text: str, codes: frozenset[CodeType]) -> str:
    """Return a source with only its imports and the definitions of these functions, including their classes.

    A statement that contains such a definition, or shares a line with it, loses its literals and comments.
    """
    statements = parsed(text)
    if not statements:
        return _lines_of_codes(text, codes)
    definitions: set[Any] = set()
    kept: set[int] = set()
    for statement in statements:
        found = set(_definitions_in(statement, codes))
        definitions |= found
        if found or isinstance(statement, (ast.Import, ast.ImportFrom)):
            kept.update(_lines_of(statement))
    shown = set()
    for statement in (*statements, *reversed(statements)):  # semicolons chain them in both directions
        if not kept.isdisjoint(_lines_of(statement)):
            kept.update(_lines_of(statement))
            shown.add(statement)
    lines = [bytearray(line.encode(errors="replace")) for line in ("", *text.split("\n"))]
    for statement in shown:
        for literal in _literals_in(statement, definitions):
            _hide(literal, lines)
    _remove_comments(lines, kept, definitions)
    numbers = range(1, max(kept, default=0) + 1)
    return "\n".join(lines[number].decode() if number in kept else "" for number in numbers)


def _lines_of(node: Any) -> range:
    return range(first_line_of(node), node.end_lineno + 1)


def _lines_of_codes(text: str, codes: Collection[CodeType]) -> str:
    """Return the lines of some functions in a text that cannot be parsed."""
    kept: set[int] = set()
    for code in codes:
        last = max((end or 0 for _, end, _, _ in code.co_positions()), default=0)
        kept.update(range(code.co_firstlineno, last + 1))
    return "\n".join(line if number in kept else "" for number, line in enumerate(text.split("\n"), 1))


def _definitions_in(node: ast.AST, codes: Collection[CodeType]) -> Iterator[ast.AST]:
    if isinstance(node, ast.stmt):
        lines = _lines_of(node)
        codes = [code for code in codes if code.co_firstlineno in lines]
    if not codes:
        return
    if isinstance(node, ast.ClassDef) or (
        isinstance(node, Function) and any(_defines(node, each) for each in codes)
    ):
        yield node
        return
    for child in ast.iter_child_nodes(node):
        yield from _definitions_in(child, codes)


def _defines(node: Function, code: CodeType) -> bool:
    if first_line_of(node) != code.co_firstlineno:
        return False
    if not isinstance(node, ast.Lambda):
        return code.co_name != "<lambda>"
    ends = [(line, column) for _, line, _, column in code.co_positions() if line and column]
    start = (node.lineno, node.col_offset)
    end = (node.end_lineno or 0, node.end_col_offset or 0)
    return not ends or start < max(ends) <= end


def _literals_in(statement: ast.AST, definitions: Collection[ast.AST]) -> Iterator[ast.expr]:
    waiting = [statement]
    while waiting:
        node: Any = waiting.pop()
        if type(node).__name__ in ("Constant", "JoinedStr", "TemplateStr"):
            if type(getattr(node, "value", "")) in (str, bytes, int):
                yield node
        elif node not in definitions and not isinstance(node, ast.pattern):
            waiting += ast.iter_child_nodes(node)


def _hide(literal: Any, lines: list[bytearray]) -> None:
    """Replace a literal with an expression of the same extent."""
    first = lines[literal.lineno]
    last = lines[literal.end_lineno]
    if first is last:
        width = literal.end_col_offset - literal.col_offset
        if width >= len("..."):
            first[literal.col_offset : literal.end_col_offset] = b"...".ljust(width)
        return
    first[literal.col_offset :] = b"(..."
    for line in lines[literal.lineno + 1 : literal.end_lineno]:
        line.clear()
    last[: literal.end_col_offset] = b")".rjust(literal.end_col_offset)


def _remove_comments(lines: list[bytearray], kept: set[int], definitions: Collection[Any]) -> None:
    """Remove the comments outside the definitions, where no string is left that could contain a ``#``."""
    starts = dict.fromkeys(kept, 0)
    for node in definitions:
        for number in _lines_of(node):
            ends_here = isinstance(node, ast.Lambda) and number == node.end_lineno
            starts[number] = max(
                starts[number], (node.end_col_offset or 0) if ends_here else len(lines[number])
            )
    for number, start in starts.items():
        comment = lines[number].find(b"#", start)
        if comment >= 0:
            del lines[number][comment:]
