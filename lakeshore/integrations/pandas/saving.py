"""Pickle tables without the copies that this integration's `pickling` and pandas itself would make."""

from __future__ import annotations

import pickle
from typing import Any

from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import Table
from lakeshore.integrations import libraries
from lakeshore.integrations.base import Needs
from lakeshore.kernel.saving.features import LEAN_REDUCERS


def _reduce_table(obj: Any, table: Table, copies: dict[int, Any]) -> Any:
    if id(obj) not in copies:
        copy = obj.copy(deep=False)
        copy._mgr.blocks = tuple(_unshared(block, table) for block in copy._mgr.blocks)
        copies[id(obj)] = obj, copy
    _, copy = copies[id(obj)]
    return copy.__reduce_ex__(pickle.HIGHEST_PROTOCOL)


def _unshared(block: Any, table: Table) -> Any:
    if libraries.is_instance(block.values, "numpy", "ndarray"):
        values = block.values.view()
        table.unshared[id(values)] = values
        return block.make_block_same_class(values)
    if not libraries.is_instance(block.values, "pandas.arrays", "ArrowExtensionArray"):
        passes.step(block.values.nbytes)
    return block.copy(deep=True)


def _reduce_arrow(column: Any, *_unused: object) -> Any:
    """Keep the chunks of a column, unless they are small slices of large buffers."""
    chunks = getattr(vars(column).get("_pa_array"), "chunks", [])
    pickled_bytes = sum(chunk.get_total_buffer_size() for chunk in chunks)
    if not 0 < pickled_bytes <= 2 * column.nbytes:
        passes.step(column.nbytes)
        return None
    make, arguments, state, *_ = column[:0].__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return make, arguments, state | {"_pa_array": chunks}


_NEEDS = Needs(
    "save a table without copying it",
    ["pandas.core.internals.blocks:Block.make_block_same_class"],
    attributes=["_mgr"],
)
LEAN_REDUCERS.add("pandas:DataFrame", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas:Series", _reduce_table, _NEEDS)
LEAN_REDUCERS.add("pandas.arrays:ArrowExtensionArray", _reduce_arrow)
