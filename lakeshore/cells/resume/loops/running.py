"""Track the loops within a running statement, such as a comprehension, so that a snapshot can save them.

The code that `expressions` has rewritten calls this module.
"""

from __future__ import annotations

import builtins
import functools
import itertools
import sys
import time
from collections.abc import Callable, Iterable
from types import MethodType
from typing import Any, Final

from lakeshore.cells.resume.loops import base, consumers
from lakeshore.cells.resume.loops.base import LOOPS, Loop, Pulse
from lakeshore.cells.resume.loops.comprehensions import Comprehension

_REOPEN_SECONDS: Final = 1.0
"""How long an expression that has ended quickly runs in its original form."""


class _Scope:
    """Frees the slots of an expression. It lives on the interpreter's stack, so an exception ends it too."""

    def __init__(self, end: Callable[[float], None]) -> None:
        self._end = end
        self._began = time.monotonic()

    def __call__(self, value: Any) -> Any:
        return value

    def __del__(self) -> None:
        self._end(time.monotonic() - self._began)


class RunningLoops:
    """The loops within the statements of one attempt. The slots within an operand end before its `end`.

    Parameters
    ----------
    save : callable
        Takes the key of a loop that is between two items, and returns whether a snapshot was due.
    """

    def __init__(self, held: dict[int, Any], save: Callable[[int], bool]) -> None:
        self.flags: list[str] = []
        self._held = held
        self._save = save
        self._quick_seconds: dict[str, float] = {}
        self._reopened_at = time.monotonic()

    def add_flags(self, flags: Iterable[str]) -> None:
        """Raise the flags of new code."""
        self.flags += flags
        vars(builtins).update(dict.fromkeys(flags, True))

    def tick(self) -> None:
        """Raise all flags from time to time, since an expression may have become slow."""
        if time.monotonic() > self._reopened_at + _REOPEN_SECONDS:
            self._reopened_at = time.monotonic()
            self._quick_seconds = {}
            vars(builtins).update(dict.fromkeys(self.flags, True))

    def scope(self, flag: str, first: int, end: int) -> _Scope:
        """Begin an expression."""
        return _Scope(functools.partial(self._end_scope, flag, first, end))

    def _end_scope(self, flag: str, first: int, end: int, seconds: float) -> None:
        self._free(first, end)
        if seconds < base.LEAST_SECONDS and flag in vars(builtins):
            total = self._quick_seconds[flag] = self._quick_seconds.get(flag, 0.0) + seconds
            vars(builtins)[flag] = total < base.LEAST_SECONDS / 10

    def _free(self, first: int, end: int) -> None:
        for key in range(first, end):
            self._held.pop(key, None)

    def hold(self, key: int, end: int, value: Any) -> Any:
        """Put a value into a slot, in place of those that it was computed from."""
        self._free(key, end)
        self._held[key] = value
        return value

    def passing(self, first: int, end: int, value: Any) -> Any:
        """Free the slots of the operands before a value, and return that value."""
        self._free(first, end)
        return value

    def release(self, key: int, value: Any) -> Any:
        """Free the slot of a loop, and return its result."""
        del self._held[key]
        return value

    def continued(self, key: int, runs_once: bool) -> Any:
        """Return the loop in a slot, with its save point."""
        loop = self._held[key]
        loop.pulse = Pulse(functools.partial(self._save, key))
        loop.pulse.plan(loop.iterator, runs_once=runs_once)
        return loop

    def comprehension(
        self, key: int, runs_once: bool, end: int, kind: str, names: str, first: itertools.islice[Any]
    ) -> Any:
        """Begin a comprehension. An outermost one gives the `names` of all variables within it."""
        loop = self.hold(key, end, Comprehension(kind, first))
        loop.note_hidden(sys._getframe(1), names.split(), self._held.values())
        return self.continued(key, runs_once)

    def feed(self, key: int, runs_once: bool, end: int, function: object, items: Any) -> Any:
        """Return what to give to a function in place of its first argument."""
        use = consumers.use_of(function, items)
        if use is None:
            return items
        self.hold(key, end, consumers.Feed(use, items, sys._getframe(1).f_globals))
        return self.continued(key, runs_once).items()

    def callee(self, key: int, function: Any) -> Any:
        """Return a wrapper of a library's method that an integration can continue, or the same object."""
        if type(function) is not MethodType:
            return function
        methods = LOOPS.for_class(type(function.__self__)) or {}
        for name, make in methods.items():
            if getattr(type(function.__self__), name, None) is function.__func__:
                return functools.partial(self._call, key, make, function)
        return function

    def _call(
        self, key: int, make: Callable[..., Loop | None], method: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        __tracebackhide__ = True
        loop = make(method, *args, **kwargs)
        if loop is None:
            return method(*args, **kwargs)
        self._held[key] = loop
        return self.run(key)

    def run(self, key: int) -> Any:
        """Start or continue the library's method in a slot."""
        __tracebackhide__ = True
        try:
            return self._held[key].run(Pulse(functools.partial(self._save, key)).offer)
        finally:
            del self._held[key]
