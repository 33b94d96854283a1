"""Tell a waiting user that a request to the control plane is being retried."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from lakeshore.base.patching import Assigned

QUIET_SECONDS: Final = 1.5
"""A shorter outage is not announced. With the pauses between attempts, a notice takes up to twice as long."""


@dataclass
class _Listener:
    show: Callable[[str], None]
    has_been_told: bool = False


_listener: ContextVar[_Listener | None] = ContextVar("lakeshore_outage_listener", default=None)


def announcing_outages(show: Callable[[str], None]) -> AbstractContextManager[None]:
    """Call `show` once with a message if a request of this thread keeps failing within the block."""
    return Assigned(_listener, _Listener(show))


def note_retry(url: str, seconds: float) -> None:
    """Record that a request is retried after it has failed for `seconds`."""
    listener = _listener.get()
    if listener is None or listener.has_been_told or seconds < QUIET_SECONDS:
        return
    listener.has_been_told = True
    listener.show(f"the control plane at {url} is not responding; retrying")
