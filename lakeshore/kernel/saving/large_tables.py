"""Pickle tables without the copies that `lakeshore.cells.views` and their own libraries would make."""

from __future__ import annotations

import pickle
from typing import Any

from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import Table
from lakeshore.integrations import libraries


class LargeTables:
    """The reducer for one save."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._copies: dict[int, tuple[object, Any]] = {}

    def reduce(self, obj: Any) -> Any:
        """Return the reduction of a table or a column of pandas, or None for any other object."""
        if _is_table(obj, "pandas"):
            if id(obj) not in self._copies:
                copy = obj.copy(deep=False)
                copy._mgr.blocks = tuple(map(self._unshared, copy._mgr.blocks))
                self._copies[id(obj)] = obj, copy
            _, copy = self._copies[id(obj)]
            return copy.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if libraries.is_instance(obj, "pandas.arrays", "ArrowExtensionArray"):
            return _reduce_arrow(obj)
        if _is_table(obj, "polars"):  # its state is a copy, which the pickle copies again
            passes.step(3 * obj.estimated_size())
        return None

    def _unshared(self, block: Any) -> Any:
        if libraries.is_instance(block.values, "numpy", "ndarray"):
            values = block.values.view()
            self._table.unshared[id(values)] = values
            return block.make_block_same_class(values)
        if not libraries.is_instance(block.values, "pandas.arrays", "ArrowExtensionArray"):
            passes.step(block.values.nbytes)
        return block.copy(deep=True)


def _is_table(obj: object, library: str) -> bool:
    return libraries.is_instance(obj, library, "DataFrame") or libraries.is_instance(obj, library, "Series")


def _reduce_arrow(column: Any) -> Any:
    """Keep the chunks of a column, unless they are small slices of large buffers."""
    chunks = getattr(vars(column).get("_pa_array"), "chunks", [])
    pickled_bytes = sum(chunk.get_total_buffer_size() for chunk in chunks)
    if not 0 < pickled_bytes <= 2 * column.nbytes:
        passes.step(column.nbytes)
        return None
    make, arguments, state, *_ = column[:0].__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return make, arguments, state | {"_pa_array": chunks}
