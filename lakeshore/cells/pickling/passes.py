"""A pass: a block that reads or loads variables, in which none of the user's cells runs.

A pass meets the same tensor many times, and needs to examine it only once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from lakeshore.base.patching import Assigned


@dataclass(slots=True)
class Pass:
    """The state of one pass.

    Attributes
    ----------
    refreshed : dict
        The copies that are up to date, of storages on devices and of databases, by `id`.
    unchanged : dict
        The arrays that have the same bytes in the process that will load this pass's pickles, by `id`.
    structured : dict
        The objects that are saved by their structure instead of their own pickles, by `id`.
    loaded : dict
        The results of `load_once`.
    reordered : list
        The loaded sets that could not get their order back, since their items have new hashes.
    unarranged : list
        Those that could not, since the saving or the loading process may not use CPython's memory.
    accepted : dict
        Versions of files that the loaded writers fit, although they differ from the recorded ones.
    revived : list
        The loaded writers whose finalizers are still to run.
    at_end : ExitStack
        What to do when the pass ends.
    on_step : callable or None
        Receives the calls of `step`, and may raise an exception to abandon the pass.
    is_transient : bool
        Whether no other process keeps copies of the values, so that new CPU copies end with the pass.
    """

    refreshed: dict[int, object] = field(default_factory=dict)
    unchanged: dict[int, object] = field(default_factory=dict)
    structured: dict[int, object] = field(default_factory=dict)
    loaded: dict[object, Any] = field(default_factory=dict)
    reordered: list[Any] = field(default_factory=list)
    unarranged: list[Any] = field(default_factory=list)
    accepted: dict[str, str | None] = field(default_factory=dict)
    revived: list[Any] = field(default_factory=list)
    at_end: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    on_step: Callable[[int], None] | None = None
    is_transient: bool = False


_current: ContextVar[Pass | None] = ContextVar("lakeshore_pass", default=None)


def current() -> Pass | None:
    """Return the pass that this thread is in, or None."""
    return _current.get()


def step(needed_bytes: int = 0) -> None:
    """Mark a point at which the pass can be abandoned, before it allocates this much memory."""
    this_pass = _current.get()
    if this_pass is not None and this_pass.on_step is not None:
        this_pass.on_step(needed_bytes)


def if_transient(forget: Callable[..., object], *arguments: object) -> bool:
    """Return whether this is a transient pass, and if so, call a function at its end."""
    this_pass = _current.get()
    if this_pass is None or not this_pass.is_transient:
        return False
    this_pass.at_end.callback(forget, *arguments)
    return True


@contextlib.contextmanager
def one_pass() -> Iterator[Pass]:
    """Treat the block as one pass, or as a part of the enclosing one."""
    if (enclosing := current()) is not None:
        yield enclosing
        return
    new = Pass()
    with Assigned(_current, new), new.at_end:
        yield new
