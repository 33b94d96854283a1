"""The wire format: serializes values, envelopes and frames to bytes, based on MessagePack.

`pack` and `unpack` convert a value to bytes and back. A value either round-trips exactly or is rejected with
a `PackError` that names the offending part and suggests a fix. The supported types are:

- None, bool, int, float, complex, str, bytes and bytearray
- list, tuple, dict, set, frozenset, range and slice
- datetime, date, time, timedelta, Decimal, Fraction, UUID, paths and compiled regular expressions
- NumPy arrays and scalars, PyTorch tensors, Pillow images, and pandas, Polars and Arrow tables

Use `register` to add a `Codec` for another type. An `Envelope` holds a job's function and arguments, and a
`Frame` is one entry of a journal.

Version 1 of the format is stable. Decoding never executes code from the data, and its memory use is bounded
in proportion to the size of the data.

Examples
--------
>>> from lakeshore import wire
>>> wire.unpack(wire.pack({"shape": (2, 3)}))
{'shape': (2, 3)}
"""

from __future__ import annotations

from lakeshore.errors import CodecError
from lakeshore.wire.codecs import LargeResult, Pickled, ResultOf, Stored, fetch_result, results_in
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.frames import (
    CHUNK_SIZE,
    Assembler,
    Event,
    Frame,
    FrameKind,
    attempt_frame,
    end_frame,
    error_frame,
    mark_frame,
    reseq,
    value_frames,
)
from lakeshore.wire.registry import Codec, register
from lakeshore.wire.values import MAX_DEPTH, pack, pack_apart, unpack, unpack_apart
from lakeshore.wire.versions import WIRE_VERSION

__all__ = [
    "CHUNK_SIZE",
    "MAX_DEPTH",
    "WIRE_VERSION",
    "Assembler",
    "Codec",
    "CodecError",
    "Envelope",
    "Event",
    "Frame",
    "FrameKind",
    "LargeResult",
    "Pickled",
    "ResultOf",
    "Stored",
    "attempt_frame",
    "end_frame",
    "error_frame",
    "fetch_result",
    "mark_frame",
    "pack",
    "pack_apart",
    "register",
    "reseq",
    "results_in",
    "unpack",
    "unpack_apart",
    "value_frames",
]
