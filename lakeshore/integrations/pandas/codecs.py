"""Declare the codecs in `wire_format`, which imports pandas."""

from lakeshore.wire.registry import CODECS, LibraryCodecs

CODECS.add(
    "pandas",
    LibraryCodecs(
        "pandas", f"{__package__}.wire_format", {19: "decode_pandas"}, f"{__package__}.column_format"
    ),
)
