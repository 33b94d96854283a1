"""Recognize values that would grow without bounds, since msgpack writes a copy for each reference."""

from __future__ import annotations

import graphlib
from typing import Any

_PROBED_LEVELS = 16


def outgrows(value: Any, limit: int, *, depth: int) -> bool:
    """Return whether `value` certainly exceeds `limit` bytes, counting its items down to `depth` levels.

    Lists that contain the same list repeatedly can expand to far more items than are in memory: 60 levels
    with two items each expand to 2**60. Values with fewer than 16 levels are not checked.
    """
    probe = value
    for _ in range(_PROBED_LEVELS):
        kind = type(probe)
        if (kind is not list and kind is not dict and kind is not tuple) or not probe:
            return False
        probe = next(iter(probe.values() if kind is dict else probe))
    level, total, seen = {id(value): (value, 1)}, 0, set[int]()
    for steps in range(depth):
        seen.update(level)
        if steps >= len(seen):
            return False  # it contains itself, which the packer rejects
        below: dict[int, tuple[Any, int]] = {}
        for container, times in level.values():
            total += times * len(container)  # each item needs at least one byte
            for item in _containers_in(container):
                below[id(item)] = (item, times + below.get(id(item), (None, 0))[1])
        if total > limit:
            return True
        if not below:
            return False
        level = below
    return False  # nested too deeply, which the packer rejects


def has_cycle(value: Any) -> bool:
    """Return whether a list, tuple or dict contains itself, or has a part that does."""
    links: dict[int, list[int]] = {}
    todo = [value]
    while todo:
        container = todo.pop()
        if id(container) not in links:
            inner = _containers_in(container)
            links[id(container)] = list(map(id, inner))
            todo += inner
    try:
        graphlib.TopologicalSorter(links).prepare()
    except graphlib.CycleError:
        return True
    return False


def _containers_in(container: Any) -> list[Any]:
    items = container.values() if type(container) is dict else container
    return [item for item in items if type(item) in (list, tuple, dict)]
