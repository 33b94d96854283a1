"""Read NumPy's scalars and its arrays of objects without a Python call for each item."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from lakeshore.cells.bulks import slices
from lakeshore.cells.bulks.scalars import CONVERTERS
from lakeshore.integrations.stored_names import stored_as


def _converter_for(kind: type) -> Callable[[Any], object] | None:
    import numpy as np

    # A `timedelta64` is an integer, but also has a unit.
    if kind.__module__ != "numpy" or kind is np.timedelta64:
        return None
    if kind is np.str_:
        return str.encode
    if not issubclass(kind, (np.bool_, np.integer, np.float16, np.float32, np.float64)):
        return None
    return int if hasattr(kind, "__index__") else float


def _reduce_array(array: Any, known: slices.Known) -> tuple[Any, ...] | None:
    import numpy as np

    if type(array) is not np.ndarray or array.dtype != object or array.size < slices.SLICE_ITEMS:
        return None
    # Only atoms, because the views of an array share its items without a reference of their own.
    bulk = slices.read_items(array, array.flat, known)
    if bulk is None or bulk.foreign:  # those may lead back to the array
        return None
    return load_array, (array.shape, [pickle.PickleBuffer(each.data) for each in bulk.slices])


@stored_as("cells.bulks.slices")
def load_array(shape: tuple[int, ...], data: list[Any]) -> Any:
    """Load an array of objects from its slices."""
    import numpy as np

    return np.fromiter(slices.load(list, data).root, object).reshape(shape)


CONVERTERS.add("numpy:generic", _converter_for)
slices.SLICED_REDUCERS.add("numpy:ndarray", _reduce_array)
