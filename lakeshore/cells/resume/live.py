"""Objects that only a resuming job may rebuild, since doing so reopens a file or starts a process.

Snapshots refer to `rebuild` by name.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

_is_resuming: ContextVar[bool] = ContextVar("lakeshore_resuming", default=False)


class LeftInJob:
    """What any other process gets instead of such an object."""

    def __init__(self, type_name: str) -> None:
        self.type_name = type_name

    def __repr__(self) -> str:
        return f"<a {self.type_name} that exists only in the job>"


@contextlib.contextmanager
def resuming() -> Iterator[None]:
    """Rebuild the objects that are loaded in the block."""
    token = _is_resuming.set(True)
    try:
        yield
    finally:
        _is_resuming.reset(token)


def rebuild(type_name: str, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Return the object, or a placeholder if the snapshot is only inspected."""
    if _is_resuming.get():
        return function(*arguments)
    return LeftInJob(type_name)
