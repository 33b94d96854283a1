"""Codec for a pyarrow Table (code 21), as an uncompressed Arrow IPC stream."""

from collections.abc import Callable
from typing import Any

from lakeshore.wire.arrow_streams import check_stream
from lakeshore.wire.codecs import Refused
from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add("pyarrow", LibraryCodecs("pyarrow", __name__, {21: "decode_arrow"}))


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes]] | None:
    """Return the codec for a Table, or None. Raises `Refused` for related types."""
    import pyarrow

    if kind is pyarrow.Table:
        return 21, encode_arrow
    if kind is pyarrow.RecordBatch:
        raise Refused(
            "a pyarrow RecordBatch is not supported; use pyarrow.Table.from_batches([value]) instead"
        )
    if kind.__name__.endswith(("Array", "Scalar")):
        raise Refused(
            f"a pyarrow {kind.__name__} is not supported; put it in a pyarrow.table, or convert it with "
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
