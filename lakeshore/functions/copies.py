"""Keep the copies that loading a function makes from writing their old state when they are dropped.

The ``__del__`` of a copied shelf or cache would repeat what the original writes, and possibly much later.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

collected: Final[ContextVar[list[Any] | None]] = ContextVar("lakeshore_copies", default=None)
"""If this is a list, the unpickler adds the instances of classes with a ``__del__`` to it."""


def _writers_among(copies: list[Any]) -> list[Any]:
    from lakeshore.analysis.endings import written_with  # few functions have such copies

    return [copy for copy in copies if written_with(copy, ("__del__",)) is not None]


def discard(copies: list[Any]) -> None:
    """Ensure that none of these writes when it is dropped. Others may have to free a library's memory."""
    if copies:
        from lakeshore.functions.finalizers import disarm

        disarm(_writers_among(copies))


@contextlib.contextmanager
def discarding_unchanged(copies: list[Any]) -> Iterator[None]:
    """Run a job in the block. Only the copies that it changes still store their state."""
    before = [(writer, _state_of(writer)) for writer in _writers_among(copies)]
    try:
        yield
    finally:
        discard([writer for writer, state in before if state is not None and state == _state_of(writer)])


def _state_of(writer: object) -> bytes | None:
    import cloudpickle  # a worker that loads no pickle does not need it

    with contextlib.suppress(Exception):  # the job may have given it anything
        return bytes(cloudpickle.dumps(writer))
    return None
