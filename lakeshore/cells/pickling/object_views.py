"""Pickle an array of Python objects as a view of its anchor. See `lakeshore.cells.arrays`."""

from __future__ import annotations

import importlib
import operator
from typing import Any

from lakeshore.cells import arrays
from lakeshore.cells.pickling.reductions import Call, Reduction


def reduce_object_view(array: Any, anchors: arrays.Anchors) -> Reduction | None:
    """Return the reduction of an array of objects, or None if the array is no view of an anchor."""
    anchor = anchors.around(array)
    if anchor is None or anchor is array:
        return None
    ndarray = type(array)
    # An earlier release lacks this function. NumPy's constructor does the same for a contiguous anchor.
    module = Call(importlib.import_module, (arrays.__name__,))
    make = Call(getattr, (module, arrays.make_object_view.__name__, ndarray))
    offset = arrays.address_of(array) - arrays.address_of(anchor)
    arguments = (make, array.shape, array.dtype, anchor, offset, array.strides)
    if array.flags.writeable:
        return operator.call, arguments
    return operator.call, arguments, False, None, None, ndarray.setflags
