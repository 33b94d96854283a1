"""Put a swept value into the source of a cell, without changing the numbers of its lines."""

from __future__ import annotations

import ast
from typing import NamedTuple


class Edit(NamedTuple):
    """New text for the bytes from `start` to `end` of some code, each given as a line and a column."""

    start: tuple[int, int]
    end: tuple[int, int]
    text: str


def end_of(node: ast.expr | ast.stmt | ast.keyword) -> tuple[int, int]:
    """Return the line and the column at which a node ends."""
    return node.end_lineno or 0, node.end_col_offset or 0


def replacing(node: ast.expr | ast.stmt, source: str) -> Edit:
    """Return the edit that replaces an expression, and keeps the numbers of the later lines."""
    breaks = "\n" * (end_of(node)[0] - node.lineno)
    return Edit((node.lineno, node.col_offset), end_of(node), f"({source}{breaks})" if breaks else source)


def adding_keyword(call: ast.Call, key: str, source: str) -> Edit:
    """Return the edit that gives a call another keyword argument."""
    if call.args and not call.keywords:
        end = end_of(call.args[-1])
        return Edit(end, end, f", {key}={source}")
    line, column = end_of(call)
    start = (call.keywords[0].lineno, call.keywords[0].col_offset) if call.keywords else (line, column - 1)
    return Edit(start, start, f"{key}={source}, ")


def edited(text: str, edits: list[Edit]) -> str:
    """Return a text after some edits, which must not overlap."""
    data = text.encode()
    lines = data.split(b"\n")

    def offset(line: int, column: int) -> int:
        return sum(len(each) + 1 for each in lines[: line - 1]) + column

    for edit in sorted(edits, reverse=True):
        data = data[: offset(*edit.start)] + edit.text.encode() + data[offset(*edit.end) :]
    return data.decode()
