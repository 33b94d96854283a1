"""Pickle what limits or runs a client's concurrent calls, if nothing is using it."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.reductions import Reduction, by_attributes


def reduce_limit(limit: Any, _: object) -> Reduction | None:
    """Reduce a lock or a semaphore of `asyncio` without the event loop that has last waited for it."""
    if limit.locked() or limit._waiters:
        return None
    return by_attributes(limit, {"_waiters": None, "_loop": None})


def reduce_executor(executor: Any, _: object) -> Reduction | None:
    """Reduce the pool that a ``with`` block has left behind."""
    kind = type(executor)
    has_ended = vars(executor).get("_shutdown") or vars(executor).get("_shutdown_thread")
    return (ended_executor, (kind,)) if has_ended and kind.__module__.startswith("concurrent.") else None


def ended_executor(kind: Any) -> Any:
    """Return a pool that has been shut down."""
    executor = kind(1)
    executor.shutdown()
    return executor
