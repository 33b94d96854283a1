"""Declare the codecs in `wire_format`, which imports PyTorch."""

from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add("torch", LibraryCodecs("torch", f"{__package__}.wire_format", {2: "decode_tensor"}))
