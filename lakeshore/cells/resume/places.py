"""The places in rewritten code at which a cell can be saved, and the names and nodes that it uses."""

from __future__ import annotations

import ast
import copy
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

FLOW: Final = "__lakeshore_flow__"
LOOPS: Final = "__lakeshore_loops__"
HELD: Final = "__lakeshore_held__"
OPEN: Final = "__lakeshore_open__"
ISLICE: Final = "__lakeshore_islice__"
MOST_DEPTH: Final = 3
"""The number of nested loops that get save points."""
Node = TypeVar("Node", bound=ast.AST)


class Place(NamedTuple):
    """A statement.

    Attributes
    ----------
    number : int
        Its index in the order of the source, which is the same in every attempt.
    depth : int
        The number of loops around it, including those of the callers.
    slots : tuple of Slot
        The values that must be saved with a position here.
    progress : tuple of Slot
        The values of its expression so far. Those that are held are saved too.
    call : int
        The number of the running call within the expression. It is 0 for a call that is the whole expression.
    has_inner_calls : bool
        Whether other calls are entered too, which gives the expression other slots.
    """

    statement: ast.stmt
    number: int
    depth: int
    slots: tuple[Slot, ...]
    progress: tuple[Slot, ...] = ()
    call: int = 0
    has_inner_calls: bool = False


class Call(NamedTuple):
    """A call that may get a rewritten function.

    Attributes
    ----------
    place : Place
        Its statement. The last slot of the progress is for `lakeshore.cells.resume.entries`.
    gate : int
        The key in ``OPEN`` that all calls of the statement share.
    """

    place: Place
    node: ast.Call
    gate: int


class Target(NamedTuple):
    """The statement at which code resumes: before it, or `is_in_call`, within a function that it calls.

    The other fields are those of `Place`. Snapshots contain all of them, in this order.
    """

    number: int
    is_in_call: bool
    call: int = 0
    has_inner_calls: bool = True


@dataclass(slots=True)
class Rewritten:
    """The result of `rewrite`.

    Attributes
    ----------
    original, statements : list
        The statements before and after.
    points, sites : dict
        The places of the save points, and the calls that may get a rewritten function, by their keys.
        The save point of a loop within a statement has the key of that loop's slot.
    flags : list of str
        The names that are true while an expression should run in the form that can be saved.
    gates : list of int
        The keys of the statements that are only rewritten while the key is in ``OPEN``.
    places : list of Place
        All statements before which the code can resume.
    resumes_at : Place or None
        The place of the target.
    """

    original: list[ast.stmt] = field(default_factory=list)
    statements: list[ast.stmt] = field(default_factory=list)
    points: dict[int, Place] = field(default_factory=dict)
    sites: dict[int, Call] = field(default_factory=dict)
    flags: list[str] = field(default_factory=list)
    gates: list[int] = field(default_factory=list)
    places: list[Place] = field(default_factory=list)
    resumes_at: Place | None = None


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
