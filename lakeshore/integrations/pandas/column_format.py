"""Stores a large DataFrame as content, with numeric and time columns as raw bytes that a worker can map.

The head is packed [rows, runs, sizes]. A run is [dtype, count] for adjacent columns of one NumPy dtype; the
dtype is empty for columns of any other kind. The content starts with the raw runs, column by column, each run
padded to 64 bytes. Two `wire_format` bodies of the given `sizes` follow: a DataFrame of the other columns,
and the column labels.
"""

from __future__ import annotations

from functools import partial
from itertools import groupby, pairwise
from typing import Any, Final

import numpy as np
import pandas as pd

from lakeshore.integrations.numpy.wire_format import blocks, decode_array
from lakeshore.integrations.pandas.wire_format import decode_pandas, encode_pandas
from lakeshore.wire.codecs import Refused, plain_packb
from lakeshore.wire.large import LARGE, Fields, Parts, Source
from lakeshore.wire.pieces import Assembled, joined, source_of

_ALIGNMENT: Final = 64
_MOST_BLOCKS: Final = 80
"""A DataFrame with more blocks is consolidated by copying, or pandas would warn that it is fragmented."""


def encode_columns(value: Any) -> Parts | None:
    """Encode a DataFrame that has large raw columns, or return None for any other pandas value."""
    if type(value) is not pd.DataFrame or value.size * 16 < LARGE:
        return None
    kinds = [
        each.str if isinstance(each, np.dtype) and each.kind in "biufmM" and each.itemsize <= 8 else ""
        for each in value.dtypes
    ]
    runs: list[list[Any]] = [[kind, len(list(same))] for kind, same in groupby(kinds)]
    sizes = [_bytes_of(kind, count, len(value)) for kind, count in runs]
    if sum(sizes) < LARGE:
        return None
    others = [place for place, kind in enumerate(kinds) if not kind]
    try:
        rest = encode_pandas(value.iloc[:, others].set_axis(range(len(others)), axis=1))
        labels = encode_pandas(value.columns)
    except Refused:  # the regular pandas codec reports which column is the problem
        return None

    segments = []
    first = 0
    for (kind, count), size in zip(runs, sizes, strict=True):
        for place in range(first, first + count) if kind else ():
            column = value.iloc[:, place].to_numpy()
            segments.append(Source(column.nbytes, partial(blocks, column)))
        segments.append(Source.of(bytes(-size % _ALIGNMENT)))
        first += count
    source = joined([*segments, source_of(rest), Source.of(labels)])
    return Parts(plain_packb([len(value), runs, [len(rest), len(labels)]]), source)


def _bytes_of(kind: str, count: int, rows: int) -> int:
    return np.dtype(kind).itemsize * count * rows if kind else 0


def decode_columns(head: list[Any], data: Assembled) -> Any:
    """Decode a DataFrame. Its raw columns use the memory of `data` without copying."""
    rows, runs, (rest_bytes, label_bytes) = head
    end = data.edges[-1]
    rest = decode_pandas(data.read(end - label_bytes - rest_bytes, end - label_bytes))
    if len(rest) != rows:
        raise ValueError("the columns of a DataFrame differ in length")
    pieces, start, n_others = [], 0, 0
    for kind, count in runs:
        if kind:
            size = _bytes_of(kind, count, rows)
            edges = [start, *(edge for edge in data.edges if start < edge < start + size), start + size]
            pieces += [_raw_columns(kind, rows, data.read(*each)) for each in pairwise(edges)]
            start += size + -size % _ALIGNMENT
        else:
            pieces.append(rest.iloc[:, n_others : n_others + count].reset_index(drop=True))
            n_others += count
            pieces[-1] = pieces[-1].set_flags(allows_duplicate_labels=True)
    frame = pieces[0] if len(pieces) == 1 else pd.concat(pieces, axis=1, ignore_index=True)
    if len(pieces) > _MOST_BLOCKS:
        frame = frame.copy()
    frame.index = rest.index
    frame.columns = decode_pandas(data.read(end - label_bytes, end))
    frame.attrs = rest.attrs
    frame.flags.allows_duplicate_labels = rest.flags.allows_duplicate_labels
    return frame


def _raw_columns(kind: str, rows: int, view: memoryview) -> Any:
    block = decode_array(Fields([kind, [len(view) // _bytes_of(kind, 1, rows), rows], view]))
    if not block.flags.aligned:  # its piece starts with narrower columns
        block = block.copy()
    return pd.DataFrame(block.T, copy=False)
