"""Format objects as MIME bundles, the way a notebook displays them.

This module never imports IPython, but uses its formatters if IPython is already running.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.base import panics
from lakeshore.base.integrations.features import Feature
from lakeshore.errors import WireError
from lakeshore.worker.os_process import shell

DISPLAY_LIMIT: Final = 1024 * 1024
"""The maximum size of one display, in bytes."""

_REPRS: Final = (
    ("image/png", "_repr_png_"),
    ("image/jpeg", "_repr_jpeg_"),
    ("image/svg+xml", "_repr_svg_"),
    ("text/html", "_repr_html_"),
    ("text/markdown", "_repr_markdown_"),
    ("text/latex", "_repr_latex_"),
    ("application/json", "_repr_json_"),
)
_SOURCES: Final = ("text/markdown", "text/latex")
"""The MIME types that serve as plain text for an object with the default `repr`."""
_DEFAULT_REPR: Final = re.compile(r"<[\w.]+ object(?: at 0x[0-9a-fA-F]+)?>")
COLOUR: Final = re.compile(r"\x1b\[[0-9;:]*m")
_WIDGET: Final = "application/vnd.jupyter.widget-view+json"
_PLAIN: Final = (str, bytes, bytearray, list, tuple, dict, set, frozenset)


class Plotting(NamedTuple):
    """How to display the figures of a library."""

    to_png: Callable[[Any], bytes]
    avoid_windows: Callable[[], None]  # called in a process for functions, before the library is imported
    draw_inline: Callable[[], None]  # called before each cell, even if the library is not imported
    add_printers: Callable[[], None]  # makes the library register its own printers with IPython now
    advice: str  # for a job that returns one of the library's objects


PLOTTING: Final = Feature[Plotting]("displays")
"""The plotting libraries, by the class of their figures."""
IMAGE_SCALERS: Final = Feature[Callable[[str, str, int], tuple[str, str]]]("displays")
"""Functions that fit an image, given as a MIME type and base64 data, into a number of characters."""


def bundle(obj: object) -> dict[str, Any]:
    """Format `obj` as ``{mime: data}``. As in Jupyter, text is a string and images are base64 strings.

    An image over 1 MiB is scaled down, and any other representation over 1 MiB is omitted.
    """
    return bounded(_formatted(obj))


def bounded(data: dict[str, Any]) -> dict[str, Any]:
    """Limit a bundle to 1 MiB, by scaling down images and omitting representations that do not fit.

    If the object has the default `repr`, its Markdown or LaTeX is used as the plain text.
    """
    source = next((data[mime] for mime in _SOURCES if isinstance(data.get(mime), str)), None)
    if source is not None and _DEFAULT_REPR.fullmatch(str(data.get("text/plain", ""))):
        data = {**data, "text/plain": source}
    if "text/html" in data and "\x1b" in str(data.get("text/plain")):  # strip the colour codes of rich
        data = {**data, "text/plain": COLOUR.sub("", str(data["text/plain"]))}
    kept: dict[str, Any] = {}
    room = DISPLAY_LIMIT
    for mime, value in sorted(data.items(), key=lambda item: item[0] != "text/plain"):
        if mime == _WIDGET:  # a widget only works in the process that created it, so the log shows its text
            continue
        if isinstance(value, bytes):
            value = value.decode() if mime.startswith("text/") else base64.b64encode(value).decode()
        if mime in ("image/png", "image/jpeg") and len(value) > room:
            for scale in IMAGE_SCALERS.declared():
                mime, value = scale(mime, value, room)
        try:
            size = len(wire.pack(value))
        except WireError:
            continue
        if size <= room:
            kept[mime] = value
            room -= size
        elif mime == "text/plain":
            kept[mime] = value[: room // 2] + f"… ({size:,} characters)"
            room //= 2
    if not kept:
        kept["text/plain"] = "(a display larger than 1 MiB was omitted)"
    return kept


def plain(data: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a bundle or its metadata to JSON values with base64 images, without limiting its size."""

    def convert(value: Any) -> Any:
        if isinstance(value, bytes):
            return base64.b64encode(value).decode()
        return value.tolist() if hasattr(value, "tolist") else str(value)

    kept = {mime: value for mime, value in data.items() if mime != _WIDGET}
    text = json.dumps(kept, default=convert, ensure_ascii=False, skipkeys=True)
    return dict(json.loads(text.encode("utf-8", "replace")))


def abridged(obj: object) -> dict[str, Any]:
    """Format `obj` like `bundle`, but truncate long lists, dicts and strings."""
    if type(obj) in _PLAIN:
        most_characters = DISPLAY_LIMIT // 8
        brief = panics.Repr()
        brief.most_parts = most_characters
        brief.maxlevel, brief.maxlist, brief.maxtuple, brief.maxdict = 6, 200, 200, 200
        brief.maxset = brief.maxfrozenset = 200
        brief.maxstring, brief.maxlong, brief.maxother = 10_000, 200, 10_000
        return {"text/plain": brief.repr(obj)[:most_characters]}
    return bundle(obj)


def _formatted(obj: object) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if (running := shell()) is not None:
        found.update(running.display_formatter.format(obj)[0])
    elif not isinstance(obj, type):
        make = getattr(obj, "_repr_mimebundle_", None)
        if callable(make):
            made = make(include=None, exclude=None)
            found.update(made[0] if isinstance(made, tuple) else made or {})
        for mime, name in _REPRS:
            method = getattr(obj, name, None)
            value = method() if mime not in found and callable(method) else None
            if value is not None:
                found[mime] = value[0] if isinstance(value, tuple) else value
    plotting = PLOTTING.for_class(type(obj))
    if plotting is not None and "image/png" not in found:
        found["image/png"] = plotting.to_png(obj)
    found.setdefault("text/plain", repr(obj))
    return found
