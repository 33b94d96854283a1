"""Pickle tables without the copies that this integration's `pickling` and pandas itself would make.

Blocks that share memory still do after loading. With copy-on-write, pandas copies such a block before it
writes to it, so its lists of their references are saved too:
https://pandas.pydata.org/docs/development/copy_on_write.html
"""

from __future__ import annotations

import copy
import pickle
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.reductions import Call, state_of, with_state
from lakeshore.cells.pickling.table import Table
from lakeshore.integrations.pandas import views
from lakeshore.integrations.pandas.views import MEMORY, arrays_in, copies_on_write
from lakeshore.kernel.saving.features import LEAN_REDUCERS, SCALARS, SINGLETONS
from lakeshore.kernel.undo.features import FROZEN, WRITTEN_THROUGH
from lakeshore.wire.large import LARGE

_SHOWN: Final = "the references of results"


def _reduce_table(obj: Any, table: Table, copies: dict[Any, Any]) -> Any:
    if id(obj) not in copies:
        copies[id(obj)] = obj, _twin_of(obj)
    _, twin = copies[id(obj)]
    reduced = views.reduction_of(twin)
    is_usual = state_of(reduced).get("_mgr") is twin._mgr  # a subclass may have a pickle of its own
    is_lazy_copy = copies_on_write()
    for block, original in zip(twin._mgr.blocks, obj._mgr.blocks, strict=True):
        for array in arrays_in(block.values) or ():
            # An undo of `df.head()` should not have to load the whole table.
            is_excerpt = array.nbytes < LARGE <= getattr(array.base, "nbytes", 0)
            if is_lazy_copy and (not is_usual or (is_excerpt and original.refs.has_reference())):
                table.unshared[id(array)] = array
    manager = Call(with_references, (twin._mgr, [block.refs for block in obj._mgr.blocks]))
    # All tables have the same list of metadata, through which each one's pickle would depend on the first.
    changed = {"_mgr": manager, "_metadata": copy.copy(twin._metadata)}
    return with_state(reduced, changed) if is_usual else reduced


def _twin_of(obj: Any) -> Any:
    """Return a shallow copy of a table whose blocks are views."""
    cache = dict(vars(obj).get("_item_cache", {}))
    twin = views.shallow_copy(obj)
    vars(obj).get("_item_cache", {}).update(cache)  # the `copy` of pandas 2 clears it
    twin._mgr.blocks = tuple(map(_view_of, twin._mgr.blocks))
    twin._mgr.axes = list(obj._mgr.axes)  # tables share these objects, and with them their names
    return twin


def _view_of(block: Any) -> Any:
    if block.is_extension and block.values.ndim == 1 and not copies_on_write():
        return block  # a frame and its column have the same array, which a write may give other memory
    if arrays_in(block.values) is None:
        passes.step(block.values.nbytes)
        return block.copy(deep=True)
    return block.make_block_same_class(block.values[:])


def _reduce_strings(values: Any, _: Table, copies: dict[Any, Any]) -> Any:
    """Save a view, since only the unchanged strings of a view are recognized without reading them."""
    if copies_on_write():  # it is a view already
        return None
    _, view = copies.setdefault(id(values), (values, values[:]))
    return view.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


def _reduce_references(refs: Any, table: Table, copies: dict[Any, Any]) -> Any:
    """Pin the list if `Out` has a view of its memory. A save lacks most results, but they still count."""
    if _SHOWN not in copies:
        names = table.namespace
        variables = {id(value) for name, value in names.copy().items() if not str(name).startswith("_")}
        results = [each for each in list(names.get("_oh", {}).values()) if id(each) not in variables]
        views = [each for each in results if libraries.is_instance(each, "pandas.core.generic", "NDFrame")]
        copies[_SHOWN] = {id(block.refs) for view in views for block in view._mgr.blocks}
    was_pinned = any(each() is new_references for each in refs.referenced_blocks)
    return new_references, (type(refs), was_pinned or (id(refs) in copies[_SHOWN] and refs.has_reference()))


def new_references(kind: Any, is_pinned: bool) -> Any:
    """Return an empty list of references. If it `is_pinned`, pandas never writes to its memory."""
    refs = kind()
    if is_pinned:
        refs.add_index_reference(new_references)  # any object that stays alive
    return refs


def with_references(manager: Any, references: list[Any]) -> Any:
    """Add each block to the list of those that share its memory."""
    for block, refs in zip(manager.blocks, references, strict=True):
        block.refs = refs
        refs.add_reference(block)
    return manager


def _reduce_index(index: Any, *_unused: object) -> Any:
    if vars(index).get("_references") is None:  # a range computes it, and has no data
        return None
    make, arguments, *_ = index.__reduce__()
    return index_with_references, (Call(make, arguments), index._references)


def index_with_references(index: Any, refs: Any) -> Any:
    """Protect an index from writes to the column that it was made from."""
    index._references = refs
    refs.add_index_reference(index)
    return index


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


def _written_through(table: Any) -> list[Any]:
    blocks = () if copies_on_write() else table._mgr.blocks
    return [array for block in blocks for array in arrays_in(block.values) or ()]


_NEEDS = Needs(
    "save a table without copying it",
    [
        "pandas.core.internals.blocks:Block.make_block_same_class",
        "pandas._libs.internals:BlockValuesRefs.add_index_reference",
    ],
    attributes=["_mgr", "referenced_blocks", *(name for names in MEMORY.values() for name in names)],
)
LEAN_REDUCERS.add("pandas:DataFrame", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas:Series", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas:Index", _reduce_index, _NEEDS)
LEAN_REDUCERS.add("pandas._libs.internals:BlockValuesRefs", _reduce_references, _NEEDS)
LEAN_REDUCERS.add("pandas.arrays:StringArray", _reduce_strings)
LEAN_REDUCERS.add("pandas.arrays:ArrowExtensionArray", _reduce_arrow)
# With protocol 5, a block makes a contiguous copy of its values.
LEAN_REDUCERS.add("pandas.core.internals.blocks:Block", lambda block, *_: block.__reduce__())
SINGLETONS.add("pandas:StringDtype", value=True)
SCALARS.add("pandas:NAType", value=True)
SCALARS.add("pandas:NaTType", value=True)
FROZEN.add("pandas:Index", value=True)
WRITTEN_THROUGH.add("pandas:DataFrame", _written_through)
WRITTEN_THROUGH.add("pandas:Series", _written_through)
