"""The self-check of `suspended`. It runs in a process of its own, which it may crash."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from lakeshore.analysis import suspended


def _example(events: list[object], *rest: int, total: int = 0) -> Iterator[object]:
    """Yield within each kind of block that keeps something on the stack."""

    def add() -> int:
        nonlocal total
        total += 1
        return total

    with contextlib.ExitStack() as stack:
        stack.callback(events.append, "exit")
        for outer in [1, 2]:
            for inner in range(2):
                for letter in "ab":
                    yield outer, inner, letter, add()
    try:
        raise KeyError(total)
    except KeyError:
        yield "handling"
        yield repr(sys.exception())
    yield from rest
    yield from iter(events)


def _examples() -> list[Any]:
    offset = 10
    return [_example([], 3, 4), (n + offset for n in (1, 2) for _ in "ab")]


def trial() -> None:
    """Compare each example with one that is rebuilt from its frame before each item."""
    for original, first in zip(_examples(), _examples(), strict=True):
        versions = [first]  # they stay alive, so that only the last one leaves its blocks
        for expected in original:
            for _ in range(2):
                frame = suspended.read(versions[-1])
                versions.append(suspended.blank(frame.position, globals()))
                suspended.fill(versions[-1], frame.values())
            if (found := next(versions[-1])) != expected:
                raise ValueError(f"expected {expected!r}, found {found!r}")
        if list(versions[-1]):
            raise ValueError("a rebuilt generator has too many items")
