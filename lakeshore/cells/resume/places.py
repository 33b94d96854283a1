"""The places in rewritten code at which a cell can be saved, and at which it resumes."""

from __future__ import annotations

import ast
from dataclasses import dataclass, field
from typing import NamedTuple

from lakeshore.cells.resume.nodes import (
    Slot,
)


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
