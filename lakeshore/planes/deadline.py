"""Call a plane without waiting out its outages, as an exiting kernel must."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from lakeshore.errors import PlaneUnavailable

T = TypeVar("T")


def call_within(seconds: float, call: Callable[[], T]) -> T:
    """Return the result of `call`, which runs in another thread and so cannot prompt for a login.

    Raises
    ------
    PlaneUnavailable
        If it has not returned within `seconds`. It may still take effect later.
    """
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(call())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)

    thread = threading.Thread(target=work, name="lakeshore-call", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Python 3.12 starts no threads in exit handlers, so the plane's own limits apply
        return call()
    thread.join(seconds)
    if not future.done():
        raise PlaneUnavailable(
            f"the store or control plane did not respond within {seconds:g} s. Check the connection, and try "
            "again."
        )
    return future.result()
