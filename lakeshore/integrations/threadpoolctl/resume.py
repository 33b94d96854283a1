"""Continue a block that limits the native thread pools."""

from __future__ import annotations

import importlib
import sys
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import CLASSES, MODES, REDUCERS, Mode, Usage


class _Limits:
    """The sizes of the pools. Reading them is slow, so only a snapshot with a limiter has them."""

    _has_limiter = False

    def reduce(self, limiter: Any) -> Rebuild:
        self._has_limiter = True
        return Rebuild(_entered_limiter, (_threads_in(limiter._original_info),))

    def read(self) -> dict[str, int] | None:
        if not self._has_limiter:
            return None
        self._has_limiter = False
        return _threads_in(sys.modules["threadpoolctl"].threadpool_info())

    def write(self, sizes: dict[str, int]) -> None:
        importlib.import_module("threadpoolctl").threadpool_limits(sizes)


def _threads_in(pools: list[dict[str, Any]]) -> dict[str, int]:
    """Return the limits in a result of `threadpoolctl.threadpool_info`, as `threadpool_limits` takes them."""
    return {pool["prefix"]: pool["num_threads"] for pool in pools}


def _entered_limiter(before: dict[str, int]) -> Any:
    threadpoolctl = importlib.import_module("threadpoolctl")
    threadpoolctl.threadpool_limits(before)
    return threadpoolctl.threadpool_limits().__enter__()


_limits: Final = _Limits()
CLASSES.add("threadpoolctl:_ThreadpoolLimiter", Usage.MANAGER)
MODES.add("threadpoolctl", Mode("threads", _limits.read, _limits.write))
REDUCERS.add("threadpoolctl:_ThreadpoolLimiter", _limits.reduce)
