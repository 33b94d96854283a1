"""Functions that only stored pickles call, since nothing writes them any more.

`lakeshore.stored_names` has the names under which the pickles know them.
"""

from __future__ import annotations

import functools
import io
import itertools
import pickle
from collections.abc import Iterator
from typing import Any

from lakeshore.cells import updates
from lakeshore.cells.bulks import slices
from lakeshore.cells.resume.started import Started
from lakeshore.functions.iterators import advanced


def load_array(shape: tuple[int, ...], data: list[Any]) -> Any:
    """Load an array of objects from a kernel's save."""
    import numpy as np

    return np.fromiter(slices.load(list, data).root, object).reshape(shape)


def blank_container(kind: Any) -> Any:
    """Create an instance of a subclass of `dict` or `list`, for `fill_container`."""
    return (dict if issubclass(kind, dict) else list).__new__(kind)


def fill_container(container: Any, state: tuple[dict[str, Any], list[Any]]) -> None:
    """Give such a container its attributes and items."""
    attributes, items = state
    vars(container).update(attributes)
    updates.set_items(container, items)


def summary_writer(kind: type, attributes: dict[str, Any]) -> Any:
    """Load PyTorch's `SummaryWriter` from a snapshot."""
    writer: Any = object.__new__(kind)
    vars(writer).update(attributes)
    return writer


# The iterators of `itertools` in snapshots.


def _chain(current: list[Started], later: Started) -> Iterator[Any]:
    return itertools.chain.from_iterable(itertools.chain(current, later))


def _cycle(taken: list[Any], remaining: Started) -> Iterator[Any]:
    return advanced(itertools.cycle(itertools.chain(taken, remaining)), len(taken))


def _call(kind: type, arguments: tuple[Any, ...], options: dict[str, bool]) -> Any:
    return kind(*arguments, **options)


def _choices(kind: type, arguments: tuple[Any, ...], taken: int) -> Iterator[Any]:
    return advanced(kind(*arguments), taken)


# The large containers in the pickles of calls and results.


class _Container(pickle.Unpickler):
    """The unpickler of a container, after it has loaded the `root`."""

    def __init__(self, buffers: list[Any], outside: list[object]) -> None:
        super().__init__(io.BytesIO(buffers[0]), buffers=buffers[1:])
        self._outside = outside
        self.root = self.load()

    def persistent_load(self, number: int) -> object:
        return self._outside[number]

    @functools.cached_property
    def places(self) -> dict[int, Any]:
        return self.memo.copy()


def load_container(buffers: list[Any], outside: list[object]) -> _Container:
    """Load a container from its pickle, which is followed by its own buffers."""
    return _Container(buffers, outside)


def member(container: _Container, index: int) -> object:
    """Return an object within a container."""
    return container.places[index]
