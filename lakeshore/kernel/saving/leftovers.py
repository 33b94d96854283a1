"""Rebuild the variables that a ``with`` block leaves behind. They have no state, so they are no loss."""

from __future__ import annotations

import _thread
import multiprocessing.pool
from typing import Any

from lakeshore.cells import rebuild
from lakeshore.cells.clients.idle import ended_executor
from lakeshore.cells.resume.aspects import Aspect, Rebuild


class Leftovers(Aspect):
    """Pools that have ended, and free locks."""

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to make an object that is equally unused."""
        kind = type(obj)
        if kind is _thread.LockType and not obj.locked():
            return Rebuild(rebuild.lock, (False,))
        if kind in (multiprocessing.pool.Pool, multiprocessing.pool.ThreadPool) and obj._state != "RUN":
            return Rebuild(_ended_pool, (kind,))
        return None


def _ended_executor(kind: Any) -> Any:
    """Load a pool from the save of an earlier release."""
    return ended_executor(kind)


def _ended_pool(kind: type) -> Any:
    pool = multiprocessing.pool.ThreadPool(1)  # it needs no fork
    pool.terminate()
    pool.__class__ = kind
    return pool
