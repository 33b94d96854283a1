"""Pickle tables without the copies that this integration's `pickling` and pandas itself would make.

Large blocks that share memory still do after loading. Small ones, as in ``df.head()``, get their own.
"""

from __future__ import annotations

import copy
import pickle
from typing import Any, Final

from lakeshore.cells import arrays
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.reductions import Call, state_of, with_state
from lakeshore.cells.pickling.table import Table
from lakeshore.integrations import libraries
from lakeshore.integrations.base import Needs
from lakeshore.kernel.saving.features import LEAN_REDUCERS, SCALARS, SINGLETONS
from lakeshore.wire.large import LARGE

_MEMORY: Final = {
    ("pandas.core.arrays._mixins", "NDArrayBackedExtensionArray"): ("_ndarray",),
    ("pandas.core.arrays.masked", "BaseMaskedArray"): ("_data", "_mask"),
    ("pandas.arrays", "IntervalArray"): ("_left", "_right"),
    ("pandas.arrays", "ArrowExtensionArray"): (),
}
"""The extension arrays whose slices are views, with the attributes that hold their mutable data."""


def _reduce_table(obj: Any, table: Table, copies: dict[Any, Any]) -> Any:
    if id(obj) not in copies:
        twin = obj.copy(deep=False)
        twin._mgr.blocks = tuple(map(_view_of, twin._mgr.blocks))
        copies[id(obj)] = obj, twin
    _, twin = copies[id(obj)]
    reduced = twin.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    is_usual = state_of(reduced).get("_mgr") is twin._mgr  # a subclass may have a pickle of its own
    shared = []
    for place, block in enumerate(twin._mgr.blocks):
        memory = _arrays_in(block.values) or []
        if is_usual and any(array.nbytes >= LARGE for array in memory):
            shared.append(place)
        else:
            table.unshared.update({id(array): array for array in memory})
    # All tables have the same list of metadata, through which each one's pickle would depend on the first.
    changed = {"_mgr": Call(copying_on_write, (twin._mgr, shared)), "_metadata": copy.copy(twin._metadata)}
    return with_state(reduced, changed) if is_usual else reduced


def _arrays_in(values: Any) -> list[Any] | None:
    """Return the NumPy arrays in the values of a block, or None if they are unknown."""
    if arrays.is_any_array(values):
        return [values] if type(values).__module__ == "numpy" else None
    for kind, names in _MEMORY.items():
        if libraries.is_instance(values, *kind):
            return [array for name in names for array in _arrays_in(getattr(values, name)) or ()]
    return None


def _view_of(block: Any) -> Any:
    if _arrays_in(block.values) is None:
        passes.step(block.values.nbytes)
        return block.copy(deep=True)
    return block.make_block_same_class(block.values[:])


def copying_on_write(manager: Any, places: list[int]) -> Any:
    """Make pandas copy these blocks before it changes them, since it cannot know what shares their memory."""
    for place in places:
        manager.blocks[place].refs.add_index_reference(copying_on_write)  # any object that stays alive
    return manager


def _reduce_arrow(column: Any, *_unused: object) -> Any:
    """Keep the chunks of a column, unless they are small slices of large buffers."""
    chunks = getattr(vars(column).get("_pa_array"), "chunks", [])
    pickled_bytes = sum(chunk.get_total_buffer_size() for chunk in chunks)
    own_bytes = column.nbytes
    if not 0 < pickled_bytes <= own_bytes * (2 if own_bytes < LARGE else 64):
        passes.step(own_bytes)
        return None
    make, arguments, state, *_ = column[:0].__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return make, arguments, state | {"_pa_array": chunks}


_NEEDS = Needs(
    "save a table without copying it",
    [
        "pandas.core.internals.blocks:Block.make_block_same_class",
        "pandas._libs.internals:BlockValuesRefs.add_index_reference",
    ],
    attributes=["_mgr", *(name for names in _MEMORY.values() for name in names)],
)
LEAN_REDUCERS.add("pandas:DataFrame", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas:Series", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas.arrays:ArrowExtensionArray", _reduce_arrow)
# With protocol 5, a block makes a contiguous copy of its values.
LEAN_REDUCERS.add("pandas.core.internals.blocks:Block", lambda block, *_: block.__reduce__())
SINGLETONS.add("pandas:StringDtype", value=True)
SCALARS.add("pandas:NAType", value=True)
SCALARS.add("pandas:NaTType", value=True)
