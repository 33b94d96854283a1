"""Pickle large NumPy arrays without copying their data, and subclasses with their attributes.

The global random generator is pickled by name.
"""

import sys
from collections.abc import Callable
from itertools import chain
from typing import Any, Final

from lakeshore.base.integrations.registry import package_of
from lakeshore.functions.attributes import assigned, picklable
from lakeshore.functions.completions import COMPLETIONS, Sender
from lakeshore.functions.layouts import LAYOUTS, Layout

_HOOKS: Final = frozenset({"__reduce_ex__", "__reduce__", "__getstate__", "__setstate__"})
_OF_NUMPY: Final = ("_mask", "_sharedmask", "_fill_value", "_mmap")
"""The attributes of masked arrays and memory maps that loading sets."""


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


def fill_objects(array: Any, lines: tuple[list[Any], ...]) -> None:
    """Put the items into an array of objects."""
    items = sys.modules["numpy"].fromiter(chain.from_iterable(lines), object, array.size)
    array[...] = items.reshape(array.shape)


def _reduce_subclass(array: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Add the attributes of a subclass that inherits its pickle from NumPy, which has only the items."""
    kind = type(array)
    if _is_numpys(kind) or sender.keeps_structures:
        return None
    if any(_HOOKS & vars(base).keys() for base in kind.__mro__[:-1] if not _is_numpys(base)):
        return None
    attributes = picklable(array, assigned(array, _OF_NUMPY), sender)
    if not attributes:
        return None
    from lakeshore.cells.pickling.additions import with_attributes  # it would slow the first submit

    return with_attributes(array, attributes)


def _is_numpys(kind: type) -> bool:
    return package_of(kind.__module__) == "numpy"


COMPLETIONS.add("numpy:ndarray", _reduce_subclass)
LAYOUTS.add("numpy:ndarray", _Arrays())
