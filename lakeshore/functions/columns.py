"""Keeps the columns of a pickled pandas table apart, so that a version with one new column shares the others.

pandas keeps the columns of one dtype as the rows of a two-dimensional array, which it calls a block. Stored
pickles refer to `load_atoms` by name.
"""

from __future__ import annotations

import functools
import importlib
import operator
import pickle
from itertools import compress, count, repeat
from typing import Any, Final

from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.functions.layouts import LAYOUTS
from lakeshore.wire.large import LARGE

_LEAST_OBJECTS: Final = 256


class Columns:
    """The addresses at which the columns of large blocks start."""

    def __init__(self) -> None:
        self.starts: list[int] = []

    def view_of(self, buffer: pickle.PickleBuffer) -> memoryview:
        """Return the bytes of a buffer. If they have several columns, their owner has these as `cuts`."""
        view = buffer.raw()
        owner: Any = view.obj
        if not self.starts or view.nbytes < LARGE or not is_array(owner):
            return view
        low = owner.__array_interface__["data"][0]
        kind: type = type(owner)
        marked = owner.view(_marked_class(kind))
        marked.cuts = [start - low for start in self.starts if low < start < low + view.nbytes]
        return pickle.PickleBuffer(marked).raw()


@functools.cache
def _marked_class(kind: type) -> type:
    return type("Columns", (kind,), {})


def is_array(obj: object) -> bool:
    """Return whether `obj` is an array, and not of a subclass. This is fast for any other object."""
    kind = type(obj)
    return LAYOUTS.for_class(kind) is not None and registry.has_role(kind, Role.ARRAY, exactly=True)


def has_objects(obj: Any) -> bool:
    """Return whether `obj` is a long NumPy array of Python objects."""
    return is_array(obj) and obj.dtype.kind == "O" and obj.size >= _LEAST_OBJECTS


def lines_of(array: Any) -> list[list[Any]]:
    """Return the items of an array of objects: in a list for each column of a block, or else in one list."""
    is_block = array.ndim == 2 and array.shape[1] >= max(_LEAST_OBJECTS, len(array))
    lines: list[list[Any]] = array.tolist() if is_block else [array.ravel().tolist()]
    return lines


def reduce_objects(array: Any, lines: list[Any]) -> Any:
    """Return how to pickle an array of objects, given what loads as its `lines_of`."""
    layout = LAYOUTS.for_class(type(array))
    assert layout is not None
    return layout.reduce_objects(array, lines)


def reduce_atoms(line: list[Any]) -> tuple[Any, ...]:
    """Return how to pickle a list of `ATOMS` as a buffer, so that ``item is np.nan`` still holds."""
    nans = {}
    for module in ("math", *(layout.nan_module for layout in LAYOUTS.active() if layout.nan_module)):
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
