"""A pass: a block that reads or loads variables, in which none of the user's cells runs.

A pass meets the same tensor many times, and needs to examine it only once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass(slots=True)
class Pass:
    """The state of one pass.

    Attributes
    ----------
    refreshed : dict
        The shadows that are up to date, by `id`.
    unchanged : dict
        The arrays that have the same bytes in the process that will load this pass's pickles, by `id`.
    at_end : ExitStack
        What to do when the pass ends.
    """

    refreshed: dict[int, object] = field(default_factory=dict)
    unchanged: dict[int, object] = field(default_factory=dict)
    at_end: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


_current: ContextVar[Pass | None] = ContextVar("lakeshore_pass", default=None)


def current() -> Pass | None:
    """Return the pass that this thread is in, or None."""
    return _current.get()


@contextlib.contextmanager
def one_pass() -> Iterator[None]:
    """Treat the block as one pass, or as a part of the enclosing one."""
    if current() is not None:
        yield
        return
    new = Pass()
    token = _current.set(new)
    try:
        with new.at_end:
            yield
    finally:
        _current.reset(token)
