"""Bound the memory of a cache that `functools.lru_cache` cannot hold.

That is so if its values expire, or are computed from more than their keys. Such a cache is a plain dict, so
that a hit costs no call and needs no lock.
"""

from __future__ import annotations

from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def remember(cache: dict[K, V], key: K, value: V, *, most: int) -> V:
    """Store a value and return it. A cache that already has `most` entries is emptied first."""
    if len(cache) >= most:
        cache.clear()
    cache[key] = value
    return value
