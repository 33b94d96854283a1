"""Reads the cache of a function that is decorated with `functools.lru_cache`."""

from __future__ import annotations

import gc
from typing import Any


def items_in(cached: Any) -> list[tuple[Any, Any]]:
    """Return the keys and results in a cache. The garbage collector's view is the only access to them."""
    info = cached.cache_info()
    parts = [part for part in gc.get_referents(cached) if part is not vars(cached)]
    if info.maxsize is None:
        return [item for part in parts if type(part) is dict for item in part.copy().items()]
    # Each entry gives its key, its result and its class, in this order.
    start = 1 if parts[0] is type(cached) else 0
    return [(parts[index], parts[index + 1]) for index in range(start, start + 3 * info.currsize, 3)]
