"""Check at the end of a whole cell that its generators have run. This module must not need IPython."""

from __future__ import annotations

import inspect
import sys
from collections.abc import AsyncGenerator, Awaitable, Container, Generator
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Any

from lakeshore.analysis.modules import names_installed_module
from lakeshore.worker.outcome import Declined


def watch(watched: list[Any], value: Any) -> Any:
    """Return a value that the cell only shows or discards, and remember it if it has not started."""
    if _is_unstarted(value):
        watched.append(value)
    return value


def check(watched: list[Any], result: Any, namespace: dict[str, Any], reads: Container[str]) -> None:
    """Fail for a `watched` value, or for a collection that the cell `reads` without starting any item.

    Any other generator may be a spare, or be meant for a branch that was not taken, so it only gets a note.
    """
    idle = [value for value in watched if value is not result and _is_unstarted(value)]
    # The worker has yet to run such a result, which may start the others.
    variables = {} if isinstance(result, (Generator, AsyncGenerator, Awaitable)) else namespace.copy()
    for name, value in variables.items():
        items = value.values() if type(value) is dict else value
        if type(value) in (dict, list, tuple) and name in reads and all(map(_is_unstarted, items)):
            idle += items
        elif _is_unstarted(value) and value not in idle:
            sys.stderr.write(f"lakeshore: {value.__name__}(...) did not run, because nothing ran `{name}`.\n")
    if idle:
        raise Declined(  # a retry would only repeat the rest of the cell
            "RuntimeError",
            f"{idle[0].__qualname__}(...) did not run, because it returned a generator or a coroutine that "
            "the cell never iterated over or awaited. Make the call the last line of the cell, or run it "
            "with a `for` loop or `await`",
            retry_after=None,
        )


def _is_unstarted(value: Any) -> bool:
    """Return whether a value is a generator or a coroutine of the user's that has not started."""
    frame = None
    if type(value) is GeneratorType and inspect.getgeneratorstate(value) == inspect.GEN_CREATED:
        frame = value.gi_frame
    elif type(value) is CoroutineType and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
        frame = value.cr_frame
    elif type(value) is AsyncGeneratorType and (waiting := value.ag_frame):
        # Python 3.11 does not tell the state of an async generator, which waits at its `def` at first.
        frame = waiting if waiting.f_lineno == waiting.f_code.co_firstlineno else None
    if frame is None:
        return False
    # A decorator such as `torch.no_grad` has a generator of its own, with the name of the user's function.
    inner = (each for each in frame.f_locals.values() if type(each) is FunctionType)
    modules = [each.__module__ for each in inner if each.__name__ == value.__name__]
    return not all(map(names_installed_module, [frame.f_globals.get("__name__"), *modules]))
