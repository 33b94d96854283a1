"""Objects that only a resuming job may rebuild, since doing so reopens a file or starts a process.

Snapshots refer to `rebuild` and `complete` by name.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from lakeshore.base.patching import Assigned

is_resuming: ContextVar[bool] = ContextVar("lakeshore_resuming", default=False)
is_trial: ContextVar[bool] = ContextVar("lakeshore_trial", default=False)
"""Whether the objects are only loaded as a test, while the process that has saved them is still running."""


class LeftInJob:
    """What any other process gets instead of such an object.

    Attributes
    ----------
    arguments, state
        For a generator, those of its `aspects.Rebuild`, which contain its variables.
    """

    arguments: tuple[Any, ...] = ()
    state: Any = ()

    def __init__(self, type_name: str) -> None:
        self.type_name = type_name

    def __repr__(self) -> str:
        return f"<a {self.type_name} that exists only in the job>"


def resuming() -> contextlib.AbstractContextManager[None]:
    """Rebuild the objects that are loaded in the block."""
    return Assigned(is_resuming, True)


def reduction(obj: object, how: tuple[Callable[..., Any], tuple[Any, ...], Any, Any]) -> tuple[Any, ...]:
    """Return what an object with this `aspects.Rebuild` is pickled as, in the form of ``__reduce__``."""
    function, arguments, state, set_state = how
    reduced = rebuild, (type(obj).__name__, function, arguments)
    return reduced if set_state is None else (*reduced, (set_state, state), None, None, complete)


def rebuild(type_name: str, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Return the object, or a placeholder if the snapshot is only inspected."""
    if is_resuming.get():
        return function(*arguments)
    left = LeftInJob(type_name)
    if type_name == "generator":
        left.arguments = arguments
    return left


def complete(obj: object, saved: tuple[Callable[[Any, Any], object], Any]) -> None:
    """Give the result of `rebuild` its state, unless it is a placeholder."""
    set_state, state = saved
    if is_resuming.get():
        set_state(obj, state)
    elif type(obj) is LeftInJob and obj.arguments:
        obj.state = state
