"""Call a plane without waiting out its outages, as an exiting kernel must."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

from lakeshore.errors import PlaneUnavailable

T = TypeVar("T")


def in_thread(call: Callable[[], T], name: str = "lakeshore-call") -> Future[T]:
    """Start a call in a daemon thread. Unlike that of an executor, it cannot block the process's exit."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def work() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)

    threading.Thread(target=work, name=name, daemon=True).start()
    return future


def call_within(seconds: float, call: Callable[[], T]) -> T:
    """Return the result of `call`, which runs in another thread and so cannot prompt for a login.

    Raises
    ------
    PlaneUnavailable
        If it has not returned within `seconds`. It may still take effect later.
    """
    try:
        future = in_thread(call)
    except RuntimeError:  # Python 3.12 starts no threads in exit handlers, so the plane's own limits apply
        return call()
    if not wait([future], seconds).done:
        raise PlaneUnavailable(
            f"the store or control plane did not respond within {seconds:g} s. Check the connection, and try "
            "again."
        )
    return future.result()
