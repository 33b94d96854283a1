"""Continue a restored iterator without calling its ``__iter__``, which may start it again."""

from __future__ import annotations

import gc
import itertools
from collections.abc import Iterator
from typing import Any


class Started:
    """Gives out an iterator without calling its ``__iter__``, which may start it again."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


def inside(items: itertools.islice[Any]) -> Any:
    """Return the iterator within an `islice`. Since Python 3.14, it has no ``__reduce__`` that would tell."""
    return next(each for each in gc.get_referents(items) if each is not itertools.islice)
