"""`Started`: an iterator that is in the middle of its items."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


class Started:
    """Gives out an iterator without calling its ``__iter__``, which may start it again."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator
