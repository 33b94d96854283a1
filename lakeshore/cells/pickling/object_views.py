"""Pickle an array of Python objects as a view of its anchor. See `lakeshore.cells.arrays`."""

from __future__ import annotations

from typing import Any

from lakeshore.cells import arrays
from lakeshore.cells.pickling.reductions import Reduction


def reduce_object_view(array: Any, anchors: arrays.Anchors) -> Reduction | None:
    """Return the reduction of an array of objects, or None if the array is no view of an anchor."""
    anchor = anchors.around(array)
    if anchor is None or anchor is array:
        return None
    offset = arrays.address_of(array) - arrays.address_of(anchor)
    arguments = (array.shape, array.dtype, anchor, offset, array.strides)
    if array.flags.writeable:
        return arrays.make_object_view, arguments
    return arrays.make_object_view, arguments, False, None, None, type(array).setflags
