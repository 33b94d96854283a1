"""Loads the large arguments of joblib jobs from earlier releases, which stored them as job results."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.base.locks import Lock
from lakeshore.base.patching import Assigned
from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.functions.pickler import loads

SEARCHES: Final = 4
"""The number of searches for which a worker caches the shared values."""

_fetch: ContextVar[tuple[str, Callable[[str], Any]]] = ContextVar("lakeshore_joblib_fetch")
_values: dict[str, dict[str, Any]] = {}
"""The shared values cached in this process, keyed by search and job id."""
_lock = Lock()


def load_batch(data: bytes, search: str, fetch: Callable[[str], Any]) -> Any:
    """Unpickle a batch. `fetch` returns the result of a job."""
    with Assigned(_fetch, (search, fetch)):
        return loads(data)


class _Writable:
    """A shared value that cannot be made read-only, such as a table. Each task gets a copy."""

    def __init__(self, value: Any) -> None:
        self.value = value


def for_task(argument: Any) -> Any:
    """Return the value that a task receives for an argument of a loaded batch."""
    if type(argument) is not _Writable:
        return argument
    layout = LAYOUTS.for_class(type(argument.value)) or Layout()
    return layout.copy(argument.value)


def shared_value(id: str) -> Any:
    """Return a shared value. Only valid while `load_batch` is running."""
    search, fetch = _fetch.get()
    with _lock:
        values = _values.setdefault(search, {})
        while len(_values) > SEARCHES:
            del _values[next(iter(_values))]
        if id not in values:
            value = values[id] = fetch(id)
            if hasattr(value, "setflags"):
                value.setflags(write=False)  # other tasks use it, too
            else:
                values[id] = _Writable(value)
        return values[id]
