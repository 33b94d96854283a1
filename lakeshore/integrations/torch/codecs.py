"""Declare the codecs in `wire_format`, which imports PyTorch."""

from importlib import import_module

from lakeshore.wire.registry import CODECS, LOSSES, LibraryCodecs

CODECS.add("torch", LibraryCodecs("torch", f"{__package__}.wire_format", {2: "decode_tensor"}))
LOSSES.add("torch", lambda parts: import_module(f"{__package__}.wire_format").loses_state(parts))
