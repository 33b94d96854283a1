"""Declare the codecs in `wire_format`, which imports Pillow."""

from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add("PIL", LibraryCodecs("pillow", f"{__package__}.wire_format", {3: "decode_image"}))
