"""Codec for a polars DataFrame (code 20), as an uncompressed Arrow IPC stream."""

import io
from collections.abc import Callable
from typing import Any

from lakeshore.base import panics
from lakeshore.integrations.polars.objects import object_columns
from lakeshore.wire.arrow_streams import check_stream
from lakeshore.wire.codecs import Refused
from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add("polars", LibraryCodecs("polars", __name__, {20: "decode_polars"}))


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes]] | None:
    """Return the codec for a DataFrame, or None. Raises `Refused` for related types."""
    import polars

    if kind is polars.DataFrame:
        return 20, encode_polars
    if kind is polars.Series:
        raise Refused("a polars Series is not supported; use value.to_frame() instead")
    if kind is polars.LazyFrame:
        raise Refused("a polars LazyFrame is a query plan, not data; use value.collect() instead")
    return None


def encode_polars(frame: Any) -> bytes:
    """Return the IPC stream of a polars DataFrame."""
    for name in object_columns(frame):
        raise Refused(f"the polars column {name!r} has the dtype Object; cast it to another type")
    sink = io.BytesIO()
    try:
        frame.write_ipc_stream(sink, compression="uncompressed")
        body = sink.getvalue()
        decoded = decode_polars(body)
    except panics.or_errors() as error:
        raise Refused(
            f"a polars DataFrame with schema {frame.schema} cannot be converted to Arrow ({error}); cast its "
            "columns to other types"
        ) from error
    if not _has_same_types(decoded, frame) or not decoded.equals(frame, null_equal=True):
        raise Refused(
            "this polars DataFrame would change if it were serialized and read back (schema before: "
            f"{frame.schema}, schema after: {decoded.schema}); cast its columns to other types"
        )
    return body


def _has_same_types(decoded: Any, frame: Any) -> bool:
    if decoded.schema == frame.schema:
        return True
    # Older versions leave the precision of a decimal open, and treat that as the largest one.
    return str(decoded.schema) == str(frame.schema).replace("(precision=None,", "(precision=38,")


def decode_polars(body: bytes) -> Any:
    """Return the polars DataFrame of a stream."""
    import polars

    check_stream(body)
    try:
        return polars.read_ipc_stream(io.BytesIO(body))
    except panics.or_errors() as error:
        raise ValueError(f"polars cannot read the Arrow stream ({type(error).__name__}: {error})") from error
