"""The rewritten code of an attempt: the cell, and the functions and scripts that it calls."""

from __future__ import annotations

import ast
from dataclasses import dataclass, field
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from lakeshore.analysis.function_copies import Definition
from lakeshore.cells.resume.places import Place, Rewritten, Target
from lakeshore.cells.resume.rewrite import (
    CELL_MAGIC,
    timed_magic,
)
from lakeshore.cells.scripts import Script


@dataclass(slots=True, eq=False)
class Body:
    """The rewritten statements of the cell, of a ``%time``, or of a function or a script for one call.

    A body never runs twice at the same time, so its slots need no place in its frame.

    Attributes
    ----------
    caller : Site or None
        None for the cell itself.
    original, code : CodeType or None
        The code of the function and of its copy. A script has only the latter.
    cells_key : int
        The key of the slot for `function_copies.compile_copy`.
    """

    rewritten: Rewritten
    caller: Site | None = None
    original: CodeType | None = None
    code: CodeType | None = None
    cells_key: int = -1
    script: Script | None = None


class Point(NamedTuple):
    """A statement of a body."""

    body: Body
    place: Place


@dataclass(slots=True, eq=False)
class Site:
    """A call in a statement, and the bodies of the functions that it has called."""

    point: Point
    node: ast.Call | None = None
    bodies: dict[CodeType, Body | None] = field(default_factory=dict)

    @property
    def entry_key(self) -> int:
        """The key of the slot that is filled while a library's code is between the statement and a body."""
        return self.point.place.progress[-1].key


@dataclass(slots=True)
class Activation:
    """The restored state of the cell or of a function that it was running.

    Attributes
    ----------
    held : dict
        The values of its slots, by name.
    definition, names, variables, cells
        For a function, its source, its globals, its local variables, and the cells of those in closures.
    script : Script or None
        For the top level of a script, that script. Its variables have been restored.
    """

    target: Target
    held: dict[str, Any]
    definition: Definition | None = None
    names: dict[str, Any] = field(default_factory=dict)
    variables: dict[str, Any] = field(default_factory=dict)
    cells: dict[str, CellType] = field(default_factory=dict)
    script: Script | None = None


def where(body: Body, line: int) -> str:
    """Return a line of a body as the user knows it, as in "line 3 (in `fit`)"."""
    if body.original is not None:
        return f"line {line} (in `{body.original.co_name}`)"
    if body.script is not None:
        return f"line {line} (in `{body.script.label}`)"
    return f"line {_line_in_cell(body, line)}"


def line_in_cell(point: Point) -> int:
    """Return the line of the cell that runs a point, or the call that leads to it."""
    while point.body.code is not None and point.body.caller is not None:
        point = point.body.caller.point
    return _line_in_cell(point.body, point.place.statement.lineno)


def _line_in_cell(body: Body, line: int) -> int:
    if body.caller is None:
        return line
    magic = body.caller.point.place.statement
    return magic.lineno + line if timed_magic(magic) == CELL_MAGIC else magic.lineno


def function_behind(value: Any) -> Any:
    """Return the bound ``__call__`` of an object whose class defines it in Python, or else the value."""
    kind = type(value)
    if kind is FunctionType or kind is MethodType or issubclass(kind, type):
        return value
    method = next((vars(base)["__call__"] for base in kind.__mro__ if "__call__" in vars(base)), None)
    return MethodType(method, value) if type(method) is FunctionType else value
