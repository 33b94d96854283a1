"""Save tables column by column, in short slices. The pickle of a whole table needs three times its memory."""

from __future__ import annotations

import functools
import importlib
import io
import pickle
import sys
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.deferred import Deferred, load_once
from lakeshore.cells.pickling.reductions import Call
from lakeshore.integrations.polars.objects import object_columns
from lakeshore.kernel.saving.features import LEAN_REDUCERS

_LEAST_BYTES: Final = 64 << 10
_SLICE_BYTES: Final = 2 << 20
_MOST_ROWS: Final = 1 << 18
"""The estimated size of strings leaves out the 16 bytes that each row takes."""


def _reduce(obj: Any, *_unused: object) -> Any:
    if object_columns(obj):  # the pickler refuses it
        return None
    polars = sys.modules["polars"]
    columns = obj.get_columns() if isinstance(obj, polars.DataFrame) else [obj]
    is_plain = type(obj) in (polars.DataFrame, polars.Series) and len(vars(obj)) == 1
    if not is_plain or obj.estimated_size() < _LEAST_BYTES:
        passes.step(3 * obj.estimated_size())
        return None
    calls = {column.name: _deferred(column) for column in columns}
    return (polars.DataFrame, (calls,)) if type(obj) is polars.DataFrame else tuple(calls[obj.name])


def _deferred(column: Any) -> Call:
    pickle.dumps(column.head(1))  # an error now costs only this variable, and later the whole save
    data = Deferred(functools.partial(_pickles_of, column.alias("")), column.estimated_size())
    return Call(load_column, (column.name, column.flags, pickle.PickleBuffer(data)))


def _pickles_of(column: Any) -> Iterator[bytes]:
    """Yield a column's slices. It keeps its chunks, on which the rounding of a sum depends."""
    for chunk in column.get_chunks():
        n_rows = min(_MOST_ROWS, 1 + len(chunk) * _SLICE_BYTES // (_own_bytes(chunk) + 1))
        n_rows = 1 << (n_rows.bit_length() - 1)  # so that a small change leaves the other slices alone
        for start in range(0, len(chunk), n_rows):
            yield pickle.dumps((start, chunk.slice(start, n_rows)), 5)


def _own_bytes(chunk: Any) -> int:
    """Return a size that loading does not change. Older versions also count the unused bytes of strings."""
    polars = sys.modules["polars"]
    if chunk.dtype == polars.String:
        return int(chunk.str.len_bytes().cast(polars.UInt64).sum())
    return int(chunk.estimated_size())


def load_column(name: str, flags: dict[str, bool], data: Any) -> Any:
    """Load a column. Equal columns share their memory, which polars copies before it writes to it."""
    column = load_once(_joined, data).alias(name)
    is_sorted = flags["SORTED_ASC"] or flags["SORTED_DESC"]
    return column.set_sorted(descending=flags["SORTED_DESC"]) if is_sorted else column


def _joined(data: Any) -> Any:
    concat = importlib.import_module("polars").concat
    file = io.BytesIO(data)
    chunks: list[list[Any]] = []
    while file.tell() < len(data):
        start, rows = pickle.load(file)  # noqa: S301 - a part of a pickle
        if start == 0:
            chunks.append([])
        chunks[-1].append(rows)
    return concat([concat(slices, rechunk=True) for slices in chunks], rechunk=False)


LEAN_REDUCERS.add("polars:DataFrame", _reduce)
LEAN_REDUCERS.add("polars:Series", _reduce)
