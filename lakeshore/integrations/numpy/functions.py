"""Pickle large NumPy arrays without copying their data."""

import sys
from collections.abc import Callable
from itertools import chain
from typing import Any

from lakeshore.base.integrations.stored_names import stored_as
from lakeshore.functions.layouts import LAYOUTS, Layout


class _Arrays(Layout):
    nan_module = "numpy"

    def as_buffer(self, obj: Any, least_bytes: int) -> Callable[[], tuple[Any, ...]] | None:
        kind = type(obj)
        if kind is not getattr(sys.modules.get("numpy"), "ndarray", None) or obj.nbytes < least_bytes:
            return None
        if obj.dtype.kind in "mM":  # these dtypes have no buffer format
            return lambda: (kind.view, (obj.view("i8"), obj.dtype))
        if not (obj.flags.forc or obj.dtype.hasobject):
            return lambda: obj.copy().__reduce_ex__(5)
        return None

    def reduce_objects(self, array: Any, lines: list[Any]) -> tuple[Any, ...]:
        arguments = (array.shape, array.dtype, "F" if array.flags.fnc else "C")
        return sys.modules["numpy"].empty, arguments, tuple(lines), None, None, fill_objects


@stored_as("functions.columns")
def fill_objects(array: Any, lines: tuple[list[Any], ...]) -> None:
    """Put the items into an array of objects."""
    items = sys.modules["numpy"].fromiter(chain.from_iterable(lines), object, array.size)
    array[...] = items.reshape(array.shape)


LAYOUTS.add("numpy:ndarray", _Arrays())
