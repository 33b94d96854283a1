"""Reads the cache of a function that is decorated with `functools.lru_cache`."""

from __future__ import annotations

import gc
from typing import Any


def results_in(cached: Any) -> list[Any]:
    """Return the results in a cache. The garbage collector's view is the only access to them."""
    info = cached.cache_info()
    parts = [part for part in gc.get_referents(cached) if part is not vars(cached)]
    if info.maxsize is None:
        return [result for part in parts if type(part) is dict for result in list(part.values())]
    # Each entry gives its key, its result and its class, in this order.
    start = 1 if parts[0] is type(cached) else 0
    return parts[start + 1 : start + 3 * info.currsize : 3]
