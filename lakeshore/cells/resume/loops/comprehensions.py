"""`Comprehension`: the state of a running comprehension. `phases` shows the code that uses it.

The user's iterators are only advanced by built-in ones, so that tracebacks get no additional frames.
"""

from __future__ import annotations

import ast
import itertools
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from types import CellType, FrameType, FunctionType
from typing import Any, Final

from lakeshore.analysis import bytecode, function_copies
from lakeshore.cells.resume.loops.base import Loop, Pulse
from lakeshore.cells.resume.loops.expressions import variables_of
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.started import Started, inside
from lakeshore.functions.self_checks import counts_references

_IS_INLINED: Final = sys.version_info >= (3, 12)
"""Whether a comprehension runs in the frame around it (PEP 709)."""


@dataclass(slots=True)
class _Level:
    """One `for` clause. `current` has the values of its variables while an item is in progress."""

    iterator: Iterator[Any]
    current: tuple[Any, ...] = ()


def _second(_: None, item: Any) -> Any:
    return item


def check_names(statements: list[ast.stmt], cells: Collection[str]) -> None:
    """Raise `Obstacle` if Python would confuse two variables in the resumed copy of a function."""
    for name in variables_of(ast.Module(statements, [])) if _IS_INLINED else ():
        if name in cells:
            raise Obstacle(f"both a comprehension and a closure have a variable `{name}`. Rename one of them")


class Comprehension(Loop):
    """The iterators and the finished items of a "list", "set" or "dict" comprehension.

    Attributes
    ----------
    is_repeating : bool
        Whether the latest item was already in progress, so that its conditions must not be tested again.
    """

    pulse: Pulse

    def __init__(self, kind: str, first: itertools.islice[Any]) -> None:
        self.is_repeating = False
        self._kind = kind
        # The order of a set depends on the order in which it got its items, which its pickle would lose.
        self._done: Any = [] if kind == "list" else {}
        self._levels = [_Level(inside(first))]
        self._is_cheap = False
        self._cells: tuple[CellType, ...] = ()
        self._n_references = 0
        self._names: list[str] = []
        self._hidden: dict[str, Any] = {}

    def note_hidden(self, frame: FrameType, names: list[str], slots: Iterable[object]) -> None:
        """Record the variables of a function that those of the comprehension will replace in its frame."""
        if _IS_INLINED and names and bytecode.is_function(frame.f_code):
            with function_copies.keeping_locals(slots):
                variables = function_copies.locals_of(frame)
            self._names = names
            self._hidden = {name: variables[name] for name in names if name in variables}

    def locals_around(self, frame: FrameType) -> dict[str, Any]:
        """Return the variables of that function as they will be after the comprehension."""
        return function_copies.locals_of(frame, without=self._names) | self._hidden

    def __getstate__(self) -> dict[str, Any]:
        if self.has_closures():
            raise Obstacle("a function refers to its variables. Write the statement as a `for` loop")
        return vars(self) | {"n_done": len(self._done), "_cells": (), "_n_references": 0}

    @property
    def iterator(self) -> Iterator[Any]:
        """That of the first clause."""
        return self._levels[0].iterator

    @property
    def add(self) -> Callable[..., None]:
        """The method that takes an item, or a key and a value."""
        name = {"list": "append", "set": "setdefault", "dict": "__setitem__"}[self._kind]
        method: Callable[..., None] = getattr(self._done, name)
        return method

    def add_all(self, items: Any) -> None:
        """Take the list or the dict into which an item was unpacked."""
        if self._kind == "list":
            self._done += items
        else:
            self._done |= items

    def items(self, depth: int, new: itertools.islice[Any] | None = None) -> Iterator[Any]:
        """Return the items of a clause in the first phase, with a save point before each."""
        if new is not None:
            self._levels[depth:] = [_Level(inside(new))]
        level = self._levels[depth]
        return itertools.chain(self._again(level), map(_second, self._ticks(depth), Started(level.iterator)))

    def enter(self, depth: int, values: Any) -> bool:
        """Record the variables of a clause, in the shape of its target."""
        self._levels[depth].current = (values,)
        return True

    def _again(self, level: _Level) -> Iterator[Any]:
        self.is_repeating = True
        yield from level.current
        self.is_repeating = False

    def _ticks(self, depth: int) -> Iterator[None]:
        while not self._is_cheap:
            self._levels[depth].current = ()
            del self._levels[depth + 1 :]
            if not (self._cells and self.has_closures()):
                if self.pulse.finds_cheap():
                    self._is_cheap = True
                    return
                self.pulse.offer()
            yield

    def watch(self, closure: FunctionType) -> bool:
        """Receive a function that refers to the variables of the comprehension."""
        if not self._cells:
            self._cells = closure.__closure__ or ()
            self._n_references = sum(map(sys.getrefcount, self._cells))
        return True

    def has_closures(self) -> bool:
        """Return whether an item has left a function that would not see the variables of another frame."""
        if not counts_references():
            return bool(self._cells)
        return sum(map(sys.getrefcount, self._cells)) > self._n_references

    def interrupted(self, depth: int) -> Iterable[Any]:
        """Return the items of a clause in the second phase, which ends the item of the first clause."""
        if not self._is_cheap:
            return ()
        level = self._levels[depth]
        return itertools.chain(self._again(level), Started(level.iterator) if depth else ())

    def rest(self) -> Iterable[Any]:
        """Return the items of the first clause in the last phase."""
        return Started(self.iterator) if self._is_cheap else ()

    def extend(self, items: Any) -> None:
        """Add the result of the second phase."""
        if self._kind == "list":
            items[:0] = self._done
            self._done = items
        else:
            self._done |= items

    def rounds(self, blank: object) -> list[tuple[Callable[[], Any] | None, Iterable[Any]]]:
        """For the last phase of a set or a dict, return the source of the earlier items, and the rest."""
        if not self._is_cheap:
            return []
        parts = iter(self._done) if self._kind == "set" else itertools.chain.from_iterable(self._done.items())
        return [(parts.__next__, itertools.repeat(blank, len(self._done))), (None, self.rest())]

    def result(self, *phases: Any) -> Any:
        """Return the whole result, given those of the phases."""
        if not self._is_cheap:
            return set(iter(self._done)) if self._kind == "set" else self._done
        if self._kind == "list":
            phases[-1][:0] = self._done
        return phases[-1]
