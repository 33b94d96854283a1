"""Format objects as MIME bundles, the way a notebook displays them.

This module never imports IPython, but uses its formatters if IPython is already running.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.analysis.primitives import PLAIN_TYPES
from lakeshore.base import panics
from lakeshore.base.integrations.features import Feature
from lakeshore.errors import WireError
from lakeshore.worker.os_process import shell

DISPLAY_LIMIT: Final = 32 * 1024 * 1024
"""The maximum size of one display, in bytes."""
IMAGE_LIMIT: Final = 1024 * 1024
"""The maximum size of a display's PNG or JPEG image in base64, and of its plain text."""

_FORMS: Final = ("png", "jpeg", "svg", "html", "markdown", "latex", "json", "javascript", "pdf", "mimebundle")
_METHODS: Final = frozenset({"_ipython_display_", *(f"_repr_{form}_" for form in _FORMS)})
"""See https://ipython.readthedocs.io/en/stable/config/integrating.html."""
_MOST_ITEMS: Final = 64
"""The number of items of a yielded dict that are examined."""
_REPRS: Final = (
    ("image/png", "_repr_png_"),
    ("image/jpeg", "_repr_jpeg_"),
    ("image/svg+xml", "_repr_svg_"),
    ("text/html", "_repr_html_"),
    ("text/markdown", "_repr_markdown_"),
    ("text/latex", "_repr_latex_"),
    ("application/json", "_repr_json_"),
    ("application/javascript", "_repr_javascript_"),
    ("application/pdf", "_repr_pdf_"),
)
_IMAGE_ROOM: Final = IMAGE_LIMIT - 4096
"""With its text, an image of this size still fits into one frame, which is all that the web page reads."""
_SCALED: Final = ("image/png", "image/jpeg")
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


class Formatted(NamedTuple):
    """An object as ``{mime: data}``, and the metadata of that bundle, such as the width of an image."""

    data: dict[str, Any]
    metadata: dict[str, Any]


def size_of(data: Mapping[str, Any]) -> int:
    """Return the approximate size of a bundle, in bytes."""
    return sum(len(part if isinstance(part, (str, bytes)) else repr(part)) for part in data.values())


def bundle(obj: object) -> dict[str, Any]:
    """Format `obj` as ``{mime: data}``. As in Jupyter, text is a string and images are base64 strings."""
    return formatted(obj).data


def formatted(obj: object) -> Formatted:
    """Format `obj` within the limits of `bounded`. The bundle is empty if the object has displayed itself."""
    data, metadata = _formatted(obj)
    return Formatted(bounded(data) if data else {}, metadata)


def log_item(
    data: dict[str, Any], id: str | None = None, metadata: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return the item of a job's log for a bundle. It replaces an earlier item with the same `id`."""
    item: dict[str, Any] = {"display": data}
    if id is not None:
        item["id"] = id
    if metadata:
        item["metadata"] = plain(metadata)
    return item


def bounded(data: dict[str, Any]) -> dict[str, Any]:
    """Scale down a bundle's large images, and omit the representations that exceed `DISPLAY_LIMIT`.

    If the object has the default `repr`, its Markdown or LaTeX is used as the plain text.
    """
    source = next((data[mime] for mime in _SOURCES if isinstance(data.get(mime), str)), None)
    if source is not None and _DEFAULT_REPR.fullmatch(str(data.get("text/plain", ""))):
        data = {**data, "text/plain": source}
    if "text/html" in data and "\x1b" in str(data.get("text/plain")):  # strip the colour codes of rich
        data = {**data, "text/plain": COLOUR.sub("", str(data["text/plain"]))}
    kept: dict[str, Any] = {}
    room = DISPLAY_LIMIT
    omitted = []
    for mime, value in sorted(data.items(), key=lambda item: item[0] != "text/plain"):
        if mime == _WIDGET:  # a widget only works in the process that created it, so the log shows its text
            continue
        if isinstance(value, bytes):
            value = value.decode() if mime.startswith("text/") else base64.b64encode(value).decode()
        if mime in _SCALED and len(value) > _IMAGE_ROOM:
            for scale in IMAGE_SCALERS.declared():
                mime, value = scale(mime, value, _IMAGE_ROOM)
        elif mime == "text/plain" and isinstance(value, str) and len(value) > IMAGE_LIMIT:
            value = value[: IMAGE_LIMIT // 2] + f"… ({len(value):,} characters)"
        try:
            size = len(wire.pack(value))
        except WireError:
            continue
        if size <= room:
            kept[mime] = value
            room -= size
        else:
            omitted.append(mime)
    if omitted:
        note = f"({', '.join(omitted)} omitted: a display is limited to {DISPLAY_LIMIT >> 20} MiB)"
        kept["text/plain"] = f"{note}\n{kept.get('text/plain', '')}".rstrip()
    return kept or {"text/plain": "(a display that cannot be stored was omitted)"}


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
        most_characters = IMAGE_LIMIT // 8
        brief = panics.Repr()
        brief.most_parts = most_characters
        brief.maxlevel, brief.maxlist, brief.maxtuple, brief.maxdict = 6, 200, 200, 200
        brief.maxset = brief.maxfrozenset = 200
        brief.maxstring, brief.maxlong, brief.maxother = 10_000, 200, 10_000
        return {"text/plain": brief.repr(obj)[:most_characters]}
    return bundle(obj)


def _formatted(obj: object) -> Formatted:
    found = Formatted({}, {})
    running = shell()
    displays_itself = callable(getattr(type(obj), "_ipython_display_", None))
    if displays_itself:
        # Prefer the bundle, if there is one, since only a bundle can be labelled as a result or an item.
        _add_bundle(obj, found)
        if found.data.keys() <= {"text/plain"}:
            obj._ipython_display_()  # type: ignore[attr-defined]
            return Formatted({}, {})
    elif running is not None:
        found = Formatted(*running.display_formatter.format(obj))
    elif not isinstance(obj, type):
        _add_bundle(obj, found)
        _add_reprs(obj, found)
    plotting = PLOTTING.for_class(type(obj))
    if plotting is not None and not any(mime.startswith("image/") for mime in found.data):
        found.data["image/png"] = plotting.to_png(obj)
    if "text/plain" not in found.data:
        found.data["text/plain"] = f"<{type(obj).__name__}>" if displays_itself else repr(obj)
    return found


def _add_bundle(obj: object, found: Formatted) -> None:
    make = getattr(obj, "_repr_mimebundle_", None)
    if callable(make):
        data, metadata = _with_metadata(make(include=None, exclude=None))
        found.data.update(data or {})
        found.metadata.update(metadata or {})


def _add_reprs(obj: object, found: Formatted) -> None:
    for mime, name in _REPRS:
        method = getattr(obj, name, None)
        if mime in found.data or not callable(method):
            continue
        data, metadata = _with_metadata(method())
        if data is not None:
            found.data[mime] = data
        if metadata:
            found.metadata[mime] = metadata


def _with_metadata(returned: Any) -> tuple[Any, Any]:
    """Split what a ``_repr_*_`` method has returned into its data and its metadata, which may be None."""
    return returned if isinstance(returned, tuple) else (returned, None)


def is_rich(obj: object) -> bool:
    """Return whether an object may have a form other than plain text. Workers and panels share this rule."""
    kind = type(obj)
    if kind in PLAIN_TYPES:
        return False
    has_method = any(not vars(base).keys().isdisjoint(_METHODS) for base in kind.__mro__)
    return has_method or PLOTTING.for_class(kind) is not None


def rich_items(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the rich ones among the first items of a dict with their keys, or a rich value with ``""``."""
    if not isinstance(value, dict):
        if is_rich(value):
            yield "", value
        return
    for key, item in islice(value.items(), _MOST_ITEMS):
        if is_rich(item):
            yield str(key), item


def step_caption(value: Any) -> str:
    """Return a caption such as ``"epoch 3"`` for the rich items of a yielded dict, or ``""``."""
    for name in ("epoch", "step") if isinstance(value, dict) else ():
        if type(value.get(name)) is int and value[name].bit_length() < 64:
            return f"{name} {value[name]}"
    return ""
