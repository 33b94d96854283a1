"""Keeps the columns of a pickled pandas table apart, so that a version with one new column shares the others.

pandas keeps the columns of one dtype as the rows of a two-dimensional array, which it calls a block. Stored
pickles refer to `fill_objects` and `load_atoms` by name.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import operator
import pickle
import sys
from itertools import chain, compress, count, repeat
from typing import Any, Final

from lakeshore.wire.large import LARGE

_LEAST_OBJECTS: Final = 256
_NAN_MODULES: Final = ("math", "numpy")


class Columns:
    """The addresses at which the columns of large blocks start."""

    def __init__(self) -> None:
        self._starts: list[int] = []

    def note(self, manager: Any) -> None:
        """Record the columns of a pandas `BlockManager`."""
        with contextlib.suppress(AttributeError):  # it is not public, and without it a block stays whole
            for block in manager.blocks:
                values = getattr(block.values, "_ndarray", block.values)  # that of dates and times
                if _is_array(values) and values.nbytes >= LARGE and values.flags.c_contiguous:
                    low = values.__array_interface__["data"][0]
                    self._starts += range(low, low + values.nbytes, values.nbytes // len(values))

    def view_of(self, buffer: pickle.PickleBuffer) -> memoryview:
        """Return the bytes of a buffer. If they have several columns, their owner has these as `cuts`."""
        view = buffer.raw()
        owner: Any = view.obj
        if not self._starts or view.nbytes < LARGE or not _is_array(owner):
            return view
        low = owner.__array_interface__["data"][0]
        marked = owner.view(_marked_class())
        marked.cuts = [start - low for start in self._starts if low < start < low + view.nbytes]
        return pickle.PickleBuffer(marked).raw()


@functools.cache
def _marked_class() -> type:
    return type("Columns", (sys.modules["numpy"].ndarray,), {})


def _is_array(obj: object) -> bool:
    kind = type(obj)
    return kind.__name__ == "ndarray" and kind is getattr(sys.modules.get("numpy"), "ndarray", None)


def has_objects(obj: Any) -> bool:
    """Return whether `obj` is a long NumPy array of Python objects."""
    return _is_array(obj) and obj.dtype.kind == "O" and obj.size >= _LEAST_OBJECTS


def lines_of(array: Any) -> list[list[Any]]:
    """Return the items of an array of objects: in a list for each column of a block, or else in one list."""
    is_block = array.ndim == 2 and array.shape[1] >= max(_LEAST_OBJECTS, len(array))
    lines: list[list[Any]] = array.tolist() if is_block else [array.ravel().tolist()]
    return lines


def reduce_objects(array: Any, lines: list[Any]) -> tuple[Any, ...]:
    """Return how to pickle an array of objects, given what loads as its `lines_of`."""
    order = "F" if array.flags.fnc else "C"
    return (
        sys.modules["numpy"].empty,
        (array.shape, array.dtype, order),
        tuple(lines),
        None,
        None,
        fill_objects,
    )


def fill_objects(array: Any, lines: tuple[list[Any], ...]) -> None:
    """Put the items into an array of objects."""
    items = sys.modules["numpy"].fromiter(chain.from_iterable(lines), object, array.size)
    array[...] = items.reshape(array.shape)


def reduce_atoms(line: list[Any]) -> tuple[Any, ...]:
    """Return how to pickle a list of `ATOMS` as a buffer, so that ``item is np.nan`` still holds."""
    nans = {}
    for module in _NAN_MODULES:
        nan = importlib.import_module(module).nan
        nans[module] = list(compress(count(), map(operator.is_, line, repeat(nan))))
    return load_atoms, (pickle.PickleBuffer(pickle.dumps((line, nans), 5)),)


def load_atoms(data: Any) -> list[Any]:
    """Load the result of `reduce_atoms`."""
    loaded: tuple[list[Any], dict[str, list[int]]] = pickle.loads(data)  # noqa: S301 - a trusted part
    line, nans = loaded
    for module, places in nans.items():
        nan = importlib.import_module(module).nan
        for place in places:
            line[place] = nan
    return line
