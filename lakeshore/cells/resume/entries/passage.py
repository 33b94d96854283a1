"""`Passage`: the way from a library's call to the user's code, and whether it can be repeated."""

from __future__ import annotations

import contextlib
import operator
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from itertools import islice
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.analysis import function_copies
from lakeshore.analysis.modules import is_standard_or_ours, is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import arrays
from lakeshore.cells.pickling.changes import fast_digest
from lakeshore.cells.resume.entries import contents
from lakeshore.cells.resume.entries.contents import Contents
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.functions.capture import type_name
from lakeshore.tracking import accesses

_EFFECTS: Final = {
    "write": "writes a file",
    "append": "writes a file",
    "remove": "removes a file",
    "database": "opens a database",
    "outside": "uses the network, a program or a prompt",
}
_REQUEST: Final = "http.client.send"
"""The only event for a request on a connection that is already open."""
_CLOCKS: Final = (time.time, time.monotonic, time.perf_counter)
_LEVELS: Final = 3
_MOST_ITEMS: Final = 1000
_MOST_OBJECTS: Final = 2000
"""The limits for the objects that a library has. The search must be quick, since each call needs it."""
_MOST_GIVEN: Final = 20_000


class Kept(NamedTuple):
    """An object, and what it has contained at some time. Snapshots contain the name of this class."""

    obj: Any
    contents: Contents


class Arrival(NamedTuple):
    """What a library has when it starts the user's function.

    Attributes
    ----------
    digest : bytes
        Covers the library's frames, the values of their variables, and all that the library has made for the
        function. It is equal in two attempts that have taken the same way.
    given : list
        The mutable objects that the library has made for the function.
    private : list of Kept
        The objects in the library's variables that the function does not get.
    """

    digest: bytes
    given: list[Any]
    private: list[Kept]
    library: LibraryState


class Passage:
    """Observes one call, starting now.

    Parameters
    ----------
    layers, arguments
        The library's objects around the user's functions, and the arguments of the call.

    Attributes
    ----------
    kept : list of Kept
        Those objects and the nearest within them, as they are now.
    """

    def __init__(self, layers: Sequence[Any], arguments: Sequence[Any]) -> None:
        self._known = {id(each): each for each in (*layers, *arguments)}
        functions = [each for each in layers if type(each) is FunctionType]
        self.kept = [Kept(each, Contents.of(each)) for each in functions]
        roots = [*layers, *(value for each in functions for value in vars(each).values()), *arguments]
        self.kept += _kept_within(roots, ())
        self._started_at = [clock() for clock in _CLOCKS]
        self._streams = sys.stdout, sys.stderr
        self._effect: str | None = None

    @contextlib.contextmanager
    def watching(self, is_here: Callable[[], bool]) -> Iterator[None]:
        """Notice the effects outside the process that the block has."""

        def note(access: str, subject: str) -> None:
            if self._effect is None and is_here():
                self._effect = _EFFECTS.get(access)

        with accesses.watching(note), accesses.watching_events(lambda *_: note("outside", ""), (_REQUEST,)):
            accesses.skip_reads(note)
            yield

    def changed(self) -> list[Kept]:
        """Return those of `kept` that have changed since."""
        return [each for each in self.kept if not each.contents.is_in(each.obj)]

    def arrive(self, frames: Sequence[FrameType], arguments: list[Any]) -> Arrival:
        """Examine the library's frames, and the arguments that the user's function gets.

        Raises
        ------
        Obstacle
            With what the library does, if it must not do that twice.
        """
        if self._effect is not None:
            raise Obstacle(f"it {self._effect} first")
        if self._streams != (sys.stdout, sys.stderr):
            raise Obstacle("it captures the output")

        made = list(islice(contents.walk(arguments, self._known, _MOST_GIVEN, _MOST_GIVEN), _MOST_GIVEN))
        given = [each for each in made if not contents.is_constant(each)]
        for each in given:
            if (
                len(made) == _MOST_GIVEN
                or not contents.is_plain(each)
                or contents.size_of(each) > _MOST_GIVEN
            ):
                raise Obstacle(f"it makes a {type_name(each)} for the function")

        variables = [value for frame in frames for value in function_copies.locals_of(frame).values()]
        places = [(frame.f_code.co_qualname, frame.f_lineno) for frame in frames]
        others = {*self._known, *map(id, given), *(id(each.obj) for each in self.kept)}
        private = islice(contents.walk(variables, others, _LEVELS, _MOST_ITEMS), _MOST_OBJECTS)
        values = [self._text_of(each) for each in (*variables, *made)]
        values.append(sorted(ascii(self._text_of(each)) for each in private))  # a set has no stable order
        digest = blake3(ascii([places, values]).encode()).digest(16)
        return Arrival(digest, given, _kept_within(variables, others), LibraryState(frames))

    def _text_of(self, value: Any, levels: int = _LEVELS) -> object:
        """Describe a value in a way that is the same in another process."""
        kind = type(value)
        if kind in (int, float) and self._is_time(value):
            return "now"
        if kind in ATOMS or (contents.is_constant(value) and not callable(value)):
            return hex(value) if kind is int else repr(value)  # the `repr` of a huge integer is an error
        if id(value) not in self._known and _is_copy_of_data(value):
            return fast_digest(value, {})
        if kind is tuple and levels:
            return [self._text_of(item, levels - 1) for item in value[:_MOST_ITEMS]]
        return kind.__qualname__

    def _is_time(self, value: float) -> bool:
        """Return whether a number is a reading of a clock during this call, in seconds or nanoseconds."""
        periods = zip(self._started_at, (clock() for clock in _CLOCKS), strict=True)
        return any(start * unit <= value <= end * unit for start, end in periods for unit in (1, 1e9))


def _is_copy_of_data(value: object) -> bool:
    """Return whether a value may be a library's copy of an argument, and is beyond the search for objects."""
    return arrays.is_array(value) or arrays.is_tensor(value) or contents.size_of(value) > _MOST_ITEMS


def _kept_within(roots: Sequence[Any], known: Any) -> list[Kept]:
    found = islice(contents.walk(roots, known, _LEVELS, _MOST_ITEMS), _MOST_OBJECTS)
    mutable = (each for each in found if not contents.is_constant(each) and contents.is_plain(each))
    return [Kept(each, Contents.of(each)) for each in mutable if contents.size_of(each) <= _MOST_ITEMS]


# Notice that the user's function changes a global of the library that has started it. A decorator that counts
# usage, for example, reads its counter after the function. The repeated call would start with an empty
# counter.


class LibraryState:
    """The data in the modules of some frames, as it is now. Snapshots have that of the user's modules."""

    def __init__(self, frames: Iterable[FrameType]) -> None:
        by_name = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in frames}
        self._modules = [
            names
            for name, names in by_name.items()
            if not (is_standard_or_ours(name) or is_users_module(name))
        ]
        self._objects = self._read()

    def has_changed(self) -> bool:
        """Return whether any of that data has been replaced since."""
        now = self._read()
        return len(now) != len(self._objects) or not all(map(operator.is_, now, self._objects))

    def _read(self) -> list[object]:
        return [each for names in self._modules for value in _data_in(names) for each in _within(value, 1)]


def _data_in(names: Mapping[str, Any]) -> Iterator[object]:
    for name, value in dict(names).items():
        is_code = callable(value) or issubclass(type(value), ModuleType)  # an import may add more
        if not (is_code or name.startswith("__") or "cache" in name.lower()):
            yield value


def _within(value: Any, level: int) -> Iterator[object]:
    """Yield a value and the nearest objects in it, including those that belong to this thread or context."""
    yield value
    parts: Iterable[object] = ()
    if level >= _LEVELS or contents.is_constant(value):
        return
    if type(value) is ContextVar:
        parts = [value.get(None)]
    elif issubclass(type(value), threading.local):
        parts = list(vars(value).values())
    elif contents.is_plain(value) and contents.size_of(value) <= _MOST_ITEMS:
        parts = Contents.of(value).parts
    for part in parts:
        yield from _within(part, level + 1)
