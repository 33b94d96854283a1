"""Collect the clients that a call's job loads, so that the job can release them when it ends."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from lakeshore.base.integrations.features import Feature

T = TypeVar("T")

DRIVERS: Final = Feature[Callable[[Any], Any]]("clients")
"""For the classes that wrap a driver's connection, the function that returns it, or None if it is closed."""

collected: Final[ContextVar[list[Any] | None]] = ContextVar("lakeshore_received_clients", default=None)


def add(client: T) -> T:
    """Record that this thread has loaded a client, and return the client."""
    clients = collected.get()
    if clients is not None:
        clients.append(client)
    return client
