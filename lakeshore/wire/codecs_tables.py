"""Codecs for pyarrow.Table (21) and polars.DataFrame (20), as uncompressed Arrow IPC streams.

Before a stream is decoded, `check_stream` verifies that it is complete, uncompressed and has valid lengths.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Callable, Iterator
from typing import Any

from lakeshore.wire.codecs import Refused

_MAGIC = 0xFFFFFFFF
_DICTIONARY, _RECORDS = 2, 3  # Message.header's union
_SLACK = 4096
_MOST_META_BYTES = 1 << 24


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes]] | None:
    """Return the codec for a DataFrame or Table, or None. Raises `Refused` for related types."""
    package, name = kind.__module__.partition(".")[0], kind.__name__
    if package == "polars":
        import polars

        if kind is polars.DataFrame:
            return 20, encode_polars
        if kind is polars.Series:
            raise Refused("a polars Series is not supported; use value.to_frame() instead")
        if kind is polars.LazyFrame:
            raise Refused("a polars LazyFrame is a query plan, not data; use value.collect() instead")
    elif package == "pyarrow":
        import pyarrow

        if kind is pyarrow.Table:
            return 21, encode_arrow
        if kind is pyarrow.RecordBatch:
            raise Refused(
                "a pyarrow RecordBatch is not supported; use pyarrow.Table.from_batches([value]) instead"
            )
        if name.endswith(("Array", "Scalar")):
            raise Refused(
                f"a pyarrow {name} is not supported; put it in a pyarrow.table, or convert it with "
                "value.to_pylist() (for an array) or value.as_py() (for a scalar)"
            )
    return None


def encode_arrow(table: Any) -> bytes:
    """Return the IPC stream of a pyarrow Table."""
    import pyarrow

    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    body: bytes = sink.getvalue().to_pybytes()
    # `equals` is always False for a NaN
    may_hold_nan = any("float" in str(kind) or "double" in str(kind) for kind in table.schema.types)
    if not decode_arrow(body).equals(table, check_metadata=True) and not may_hold_nan:
        raise Refused(
            "this pyarrow Table would change if it were serialized and read back; convert its columns to "
            "arrays or lists"
        )
    return body


def decode_arrow(body: bytes) -> Any:
    """Decode a pyarrow Table and validate all of its values."""
    import pyarrow

    check_stream(body)
    source = pyarrow.BufferReader(body)
    options = pyarrow.ipc.IpcReadOptions(use_threads=False)  # a pool of threads would not survive a fork
    table = pyarrow.ipc.open_stream(source, options=options).read_all()
    if source.tell() != len(body):
        raise ValueError("unexpected bytes after the end of an Arrow stream")
    table.validate(full=True)
    return table


def encode_polars(frame: Any) -> bytes:
    """Return the IPC stream of a polars DataFrame."""
    sink = io.BytesIO()
    try:
        frame.write_ipc_stream(sink, compression="uncompressed")
        body = sink.getvalue()
        decoded = decode_polars(body)
    except BaseException as error:
        if not _is_polars_error(error):
            raise
        raise Refused(
            f"a polars DataFrame with schema {frame.schema} cannot be converted to Arrow ({error}); cast its "
            "columns to other types"
        ) from error
    if decoded.schema != frame.schema or not decoded.equals(frame, null_equal=True):
        raise Refused(
            "this polars DataFrame would change if it were serialized and read back (schema before: "
            f"{frame.schema}, schema after: {decoded.schema}); cast its columns to other types"
        )
    return body


def decode_polars(body: bytes) -> Any:
    """Return the polars DataFrame of a stream."""
    import polars

    check_stream(body)
    try:
        return polars.read_ipc_stream(io.BytesIO(body))
    except BaseException as error:
        if not _is_polars_error(error):
            raise
        raise ValueError(f"polars cannot read the Arrow stream ({type(error).__name__}: {error})") from error


def _is_polars_error(error: BaseException) -> bool:
    # polars' PanicException is not a subclass of Exception.
    return isinstance(error, Exception) or type(error).__name__ == "PanicException"


def check_stream(body: bytes) -> None:
    """Raise `ValueError` unless `body` is a complete, uncompressed Arrow IPC stream with plausible lengths.

    A compressed buffer declares its own decompressed length, and a column of nulls declares its number of
    rows. Without this check, a few bytes could request any amount of memory.

    Source: the Arrow columnar format, "Encapsulated message format", and its Message.fbs.
    """
    start = 0
    while start < len(body):
        magic, size = struct.unpack_from("<Ii", body, start)
        start += 8
        if magic != _MAGIC or size < 0 or size > len(body) - start:
            raise ValueError("the Arrow stream is invalid or truncated")
        if size == 0:
            if start != len(body):
                raise ValueError("unexpected bytes after the end of an Arrow stream")
            return
        length = _check_message(body[start : start + size], len(body))
        start += size
        if not 0 <= length <= len(body) - start:
            raise ValueError("the Arrow stream is truncated")
        start += length


def buffer_offsets(body: memoryview) -> Iterator[int]:
    """Yield where the messages of a stream and the buffers of their columns start. See `check_stream`."""
    start = 0
    while start < len(body):
        yield start
        magic, size = struct.unpack_from("<Ii", body, start)
        if magic != _MAGIC or not 0 < size <= _MOST_META_BYTES:
            return
        meta = bytes(body[start + 8 : start + 8 + size])
        start += 8 + size
        root = _u32(meta, 0)
        kind_at, header_at, length_at = (_field(meta, root, n) for n in (1, 2, 3))
        if meta[kind_at] == _RECORDS:
            buffers_at = _field(meta, header_at + _u32(meta, header_at), 2)
            buffers = buffers_at + _u32(meta, buffers_at)
            for number in range(_u32(meta, buffers)):
                yield start + _i64(meta, buffers + 4 + 16 * number)
        start += max(0, _i64(meta, length_at)) if length_at else 0


def _check_message(meta: bytes, limit: int) -> int:
    """Return the length of the body that follows a message."""
    root = _u32(meta, 0)
    kind_at, header_at, length_at = (_field(meta, root, n) for n in (1, 2, 3))
    kind = meta[kind_at] if kind_at else 0
    if kind in (_DICTIONARY, _RECORDS) and header_at:
        records = header_at + _u32(meta, header_at)
        if kind == _DICTIONARY:
            data_at = _field(meta, records, 1)
            records = data_at + _u32(meta, data_at)
        if _field(meta, records, 3):
            raise ValueError(
                "compressed Arrow streams are not supported; write the stream without compression"
            )
        rows_at, nodes_at = _field(meta, records, 0), _field(meta, records, 1)
        lengths = [_i64(meta, rows_at) if rows_at else 0]
        if nodes_at:
            nodes = nodes_at + _u32(meta, nodes_at)
            lengths += (_i64(meta, nodes + 4 + 16 * column) for column in range(_u32(meta, nodes)))
        for length in lengths:
            if length < 0 or (len(lengths) > 1 and length > 8 * limit + _SLACK):
                raise ValueError(
                    f"the Arrow stream declares {length} values, but a stream of {limit} bytes cannot hold "
                    "that many"
                )
    return _i64(meta, length_at) if length_at else 0


def _field(data: bytes, table: int, number: int) -> int:
    """Return the offset of a field in a flatbuffers table, or 0 if the field is absent."""
    vtable = table - int(struct.unpack_from("<i", data, table)[0])
    if not 0 <= vtable <= len(data) - 4:
        raise ValueError("the Arrow message is damaged")
    size = int(struct.unpack_from("<H", data, vtable)[0])
    if 4 + 2 * number + 2 > size:
        return 0
    offset = int(struct.unpack_from("<H", data, vtable + 4 + 2 * number)[0])
    return table + offset if offset else 0


def _u32(data: bytes, at: int) -> int:
    return int(struct.unpack_from("<I", data, at)[0])


def _i64(data: bytes, at: int) -> int:
    return int(struct.unpack_from("<q", data, at)[0])
