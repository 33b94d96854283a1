"""Declare the codecs in `wire_format`, which imports NumPy."""

from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add(
    "numpy", LibraryCodecs("numpy", f"{__package__}.wire_format", {1: "decode_array", 17: "decode_scalar"})
)
