"""Keep the interrupt of a job out of lakeshore's own steps, because the job may catch it and go on."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Protocol


class Gate(Protocol):
    """Decides when an interrupt is raised in the thread of a job function.

    Attributes
    ----------
    is_held : bool
        Whether an interrupt has to wait.
    is_pending : bool
        Whether one is waiting.
    """

    thread: int
    is_held: bool
    is_pending: bool

    def hold(self, is_held: bool) -> None:
        """Make interrupts wait, or let them pass and raise the one that has waited."""


current: ContextVar[Gate | None] = ContextVar("lakeshore_interrupts", default=None)

listeners: list[Callable[[str], None]] = []
"""The workers of this process. Each is told at once the id of a job that this process has interrupted."""


def own_gate() -> Gate | None:
    """Return the gate of the job function that runs in this thread, if there is one."""
    gate = current.get()
    return gate if gate is not None and gate.thread == threading.get_ident() else None


class postponed:
    """A context manager that raises an interrupt after the block instead of within it."""

    __slots__ = ("_gate", "_was_held")

    def __init__(self) -> None:
        self._gate = own_gate()
        self._was_held = self._gate is not None and self._gate.is_held

    def __enter__(self) -> None:
        if self._gate is not None:
            try:
                self._gate.hold(True)
            except KeyboardInterrupt:
                self._gate.is_held = self._was_held
                raise

    def __exit__(self, *exc_info: object) -> None:
        if self._gate is not None:
            self._gate.hold(self._was_held)
