"""Take over the first call of some functions, wherever a library keeps them.

Until that call, each function has other code, which starts with `_PROLOGUE` and goes on with the original
statements. The function object stays the same, and so do its signature and its place in the source.
"""

from __future__ import annotations

import builtins
import contextlib
import inspect
import sys
from collections.abc import Callable, Iterable
from types import FrameType, FunctionType
from typing import Any, Final, Protocol

from lakeshore.analysis import function_copies
from lakeshore.analysis.prologues import with_prologue
from lakeshore.tracking import accesses

_NAME: Final = "__lakeshore_prologues__"
_PROLOGUE: Final = f"""
try: {_NAME}
except: pass
else:
    if {_NAME}.enter({{arguments}}):
        try: return {_NAME}.chosen()({{arguments}})
        except: {_NAME}.hide_frame(); raise
        finally: {_NAME}.leave()
"""
"""A kernel may be saved while a library runs a program, so this must also work in another process."""
_READ: Final = "object.__getattr__"
"""https://docs.python.org/3/library/audit_events.html"""


class Listener(Protocol):
    """Decides what runs in place of a function."""

    def enter(
        self, function: FunctionType, frame: FrameType, arguments: list[Any]
    ) -> Callable[..., Any] | None:
        """Return what to call with the function's arguments, or None to let the function itself run."""
        ...

    def leave(self) -> None:
        """Learn that the result of `enter` has ended."""
        ...


class Prologues:
    """The functions that one call of a library may start. Only the calls of the creating thread count."""

    def __init__(
        self, functions: Iterable[FunctionType], listener: Listener, is_here: Callable[[], bool]
    ) -> None:
        self._listener = listener
        self._is_here = is_here
        self._originals = {function: function.__code__ for function in functions}
        self._replaced: dict[int, FunctionType] = {}  # by the `id` of their new code
        self._watching = contextlib.ExitStack()
        self.chosen: Callable[..., Any] | None = None

    @property
    def has_functions(self) -> bool:
        """Whether some of the functions have not been called yet."""
        return bool(self._originals)

    def install(self) -> None:
        """Give the functions that have not been called their prologues."""
        vars(builtins)[_NAME] = _DISPATCHER
        for function, original in self._originals.items():
            definition = function_copies.definition_of(original, function.__globals__)
            code = definition and with_prologue(definition, _PROLOGUE, original.co_filename)
            if code is not None:
                function.__code__ = own = code.replace()  # several closures may have the same code
                self._replaced[id(own)] = function
                _DISPATCHER.owners[id(own)] = self
        if self._replaced:
            self._watching.enter_context(accesses.watching_events(self._on_read, (_READ,)))

    def remove(self) -> None:
        """Give all functions their own code again."""
        self._watching.close()
        for key, function in self._replaced.items():
            del _DISPATCHER.owners[key]
            if id(function.__code__) == key:  # otherwise a reload has replaced it
                function.__code__ = self._originals[function]
        self._replaced = {}

    def _on_read(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Step aside before a library compiles, hashes or pickles a function. `inspect` only describes it."""
        obj, name = arguments
        if name == "__code__" and obj in self._originals and sys._getframe(2).f_globals is not vars(inspect):
            self.remove()

    def enter(self, frame: FrameType, arguments: list[Any]) -> bool:
        """Ask the listener about a call that has started, and keep its answer as `chosen`."""
        function = self._replaced.get(id(frame.f_code))  # another thread may just have read its code
        if function is None or not self._is_here():
            return False
        self.remove()  # a snapshot must not have a prologue
        del self._originals[function]
        self.chosen = self._listener.enter(function, frame, arguments)
        if self.chosen is None:
            self.install()
        return self.chosen is not None

    def leave(self) -> None:
        """Wait for the other functions, as a group of commands calls its own function and then another."""
        self._listener.leave()
        self.install()


class _Dispatcher:
    """What the prologues call."""

    def __init__(self) -> None:
        self.owners: dict[int, Prologues] = {}
        self._entered: list[Prologues] = []

    def enter(self, /, *args: Any, **kwargs: Any) -> bool:
        frame = sys._getframe(1)
        owner = self.owners.get(id(frame.f_code))
        if owner is None or not owner.enter(frame, [*args, *kwargs.values()]):
            return False
        self._entered.append(owner)
        return True

    def chosen(self) -> Any:
        owner = self._entered[-1]
        chosen = owner.chosen
        owner.chosen = None
        return chosen

    def leave(self) -> None:
        self._entered.pop().leave()

    @staticmethod
    def hide_frame() -> None:
        """Remove the caller from the traceback, which would otherwise show the function twice."""
        error = sys.exception()
        if error is not None and error.__traceback__ is not None:
            error.__traceback__ = error.__traceback__.tb_next


_DISPATCHER: Final = _Dispatcher()
