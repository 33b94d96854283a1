"""Reads the structure of Arrow IPC streams, in which the codecs of tables store their data."""

from __future__ import annotations

import struct
from collections.abc import Iterator

_MAGIC = 0xFFFFFFFF
_DICTIONARY, _RECORDS = 2, 3  # Message.header's union
_SLACK = 4096
_MOST_META_BYTES = 1 << 24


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
