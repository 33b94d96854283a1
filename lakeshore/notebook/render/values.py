"""Convert a job's values and displays to text of limited length, table rows, or figures.

Values are untrusted input. Returned text has its control characters made visible, and the caller must escape
it. Figures are safe HTML. The cost of rendering a value is bounded, regardless of the value's size.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from html import escape
from itertools import accumulate, islice
from numbers import Integral
from typing import Any

from lakeshore import wire
from lakeshore.base import panics
from lakeshore.base.text import one_line, size, visible
from lakeshore.charts.numbers import number
from lakeshore.errors import LakeshoreError
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.notebook.render.images import IMAGES, RASTER, Figure, as_bytes, raster, refused, shrunk, svg
from lakeshore.notebook.render.sanitise import MAX_HTML_BYTES, removed_from_html, sanitise, unrendered
from lakeshore.wire.arguments import outline
from lakeshore.worker.display import is_rich

MAX_TEXT = 600
"""Maximum length of the text for one value, in characters."""
MAX_FIELDS = 64
MAX_RESULT = 4000
"""Maximum length of a result that takes several lines, such as a pandas Series, in characters."""
RESULT_BYTES = 1024 * 1024
"""The largest packed result that is unpacked for a panel."""
CALL_BYTES = 1_000_000
"""Above this size, only the small arguments of a call are unpacked, since a sweep often passes its data."""

_REPRS = {
    "_repr_png_": "image/png",
    "_repr_jpeg_": "image/jpeg",
    "_repr_svg_": "image/svg+xml",
    "_repr_html_": "text/html",
}


@dataclass(frozen=True, slots=True)
class Shown:
    """A value as text of limited length.

    For a flat dict, `fields` has its items as numbers or strings. `is_running` marks joined tokens.
    """

    text: str
    fields: tuple[tuple[str, Any], ...] | None = None
    is_running: bool = False

    def shortened(self, limit: int) -> Shown:
        """Return the start of the text, or the end of a running text, in about `limit` characters."""
        if not self.is_running:
            return Shown(clip(self.text, limit))
        return self if len(self.text) <= limit else Shown(f"\u2026{self.text[-limit:]}", is_running=True)


class _Short(reprlib.Repr):
    def __init__(self) -> None:
        super().__init__()
        self.maxlevel, self.maxdict, self.maxlist, self.maxtuple = 3, 8, 8, 8
        self.maxset = self.maxfrozenset = self.maxdeque = self.maxarray = 8
        self.maxstring, self.maxlong, self.maxother = 160, 40, 120

    def repr_int(self, x: int, level: int) -> str:
        # Python refuses to convert an int with thousands of digits to a string.
        return super().repr_int(x, level) if x.bit_length() < 1024 else number(x)

    def repr_ResultOf(self, x: wire.ResultOf, level: int) -> str:
        return f"result_of({x.id})"

    def repr_float(self, x: float, level: int) -> str:
        return number(x)

    def repr_dict(self, x: dict[Any, Any], level: int) -> str:
        # The base class sorts the keys, which is slow for a large dict and loses the order.
        if level <= 0 and x:
            return "{\u2026}"
        items = [
            f"{self.repr1(key, level - 1)}: {self.repr1(value, level - 1)}"
            for key, value in islice(x.items(), self.maxdict)
        ]
        return "{" + ", ".join([*items, *(["\u2026"] if len(x) > self.maxdict else [])]) + "}"

    def repr_set(self, x: Any, level: int) -> str:
        items = [self.repr1(item, level - 1) for item in islice(x, self.maxset)] if level > 0 else []
        inner = ", ".join([*items, *(["\u2026"] if len(x) > len(items) else [])])
        return ("{" + inner + "}" if x else "()") if type(x) is set else f"frozenset({{{inner}}})"

    repr_frozenset = repr_set

    def repr_Pickled(self, x: wire.Pickled | wire.LargeResult, level: int) -> str:
        return clip(x.text or "\u2026", self.maxother)

    repr_LargeResult = repr_Stored = repr_Pickled

    def repr_instance(self, x: Any, level: int) -> str:
        return describe(x) or super().repr_instance(x, level)


_SHORT = _Short()


def show(value: Any) -> Shown:
    """Return what a panel shows for a yielded value."""
    if isinstance(value, str):
        return Shown(clip(value))
    if isinstance(value, (wire.Pickled, wire.LargeResult, wire.Stored)):
        return Shown(clip(value.text))
    if type(value) is dict and 0 < len(value) <= MAX_FIELDS and all(map(_fits_in_row, value.values())):
        fields = tuple(
            (clip(key if isinstance(key, str) else short_repr(key), 60), _field(item))
            for key, item in value.items()
        )
        texts = (f"{key}={number(item) if is_number(item) else item}" for key, item in fields)
        return Shown(clip("  ".join(texts)), fields)
    return Shown(clip(short_repr(value)))


def _fits_in_row(value: Any) -> bool:
    return value is None or isinstance(value, str | bool) or is_number(value) or is_image(value)


def _field(value: Any) -> Any:
    if is_number(value):
        return value
    return clip(value, 120).replace("\n", "\u23ce") if isinstance(value, str) else short_repr(value)


def short_repr(value: Any) -> str:
    """Return a one-line representation of any value, of limited length."""
    if isinstance(value, bytes | bytearray):
        return f"{type(value).__name__}, {size(len(value))}"
    if is_number(value):
        return number(value) if isinstance(value, Integral) else repr(as_float(value))
    if description := describe(value):
        return description
    try:
        return " ".join(_SHORT.repr(value).split())
    except panics.or_errors() as error:  # a repr is the user's code and may raise anything
        return f"<{type(value).__name__}: its repr raised {type(error).__name__}>"


def describe(value: Any) -> str | None:
    """Return the type and shape of an array, tensor, table or image, or None for other values."""
    kind = type(value).__name__
    try:
        shape = getattr(value, "shape", None)
        dtype = getattr(value, "dtype", None)
        if isinstance(shape, tuple) and all(isinstance(n, Integral) for n in shape):
            if shape == () or (math.prod(shape) <= 8 and len(shape) == 1 and dtype is not None):
                return " ".join(repr(value)[:MAX_TEXT].split())
            prefix = f"{type(dtype).__module__}."  # as in "torch.float32"
            of_type = f" {str(dtype).removeprefix(prefix)}" if dtype is not None else ""
            return f"{kind}{of_type} {' × '.join(str(n) for n in shape)}"
        pixels, mode = getattr(value, "size", None), getattr(value, "mode", None)
        if isinstance(mode, str) and isinstance(pixels, tuple) and len(pixels) == 2:
            return f"{kind} {mode} {pixels[0]} × {pixels[1]}"
    except panics.or_errors() as error:  # attributes of a third-party class may raise anything
        return f"<{kind}: {type(error).__name__}>"
    return None


def clip(text: str, limit: int = MAX_TEXT) -> str:
    """Make control characters visible, and truncate to `limit` characters with a count of those omitted."""
    shown = visible(text[:limit])
    n_shown = min(limit, len(text))
    if len(shown) > limit:  # a visible replacement is longer than its control character
        lengths = accumulate(len(visible(char)) for char in text[:limit])
        n_shown = sum(length <= limit for length in lengths)
        shown = visible(text[:n_shown])
    rest = len(text) - n_shown
    return f"{shown}\u2026 +{rest:,} characters" if rest > 0 else shown


def is_image(value: Any) -> bool:
    """Return whether a value has the form of an image."""
    return any(mime in IMAGES and hasattr(type(value), name) for name, mime in _REPRS.items())


def figure(value: Any) -> Figure | None:
    """Return a rich value as a figure, or None if it only has a text form."""
    try:
        return bundle_figure(_mime_bundle(value), fallback=short_repr(value))
    except panics.or_errors() as error:  # a _repr_*_ method is the user's code and may raise anything
        note = clip(f"{type(value).__name__}: displaying it raised {type(error).__name__}: {error}")
        return Figure(f"<p>{escape(note)}</p>", note)


def _mime_bundle(value: Any) -> dict[str, Any]:
    bundle = getattr(value, "_repr_mimebundle_", None)
    if callable(bundle):
        data = bundle(include=None, exclude=None)
        data = data[0] if isinstance(data, tuple) else data
        if isinstance(data, dict) and data:
            return data
    value = shrunk(value)
    for name, mime in _REPRS.items():
        method = getattr(value, name, None)
        data = method() if callable(method) else None
        data = data[0] if isinstance(data, tuple) else data
        if data:
            return {mime: data}
    return {}


def display_figure(data: Mapping[str, Any], metadata: Any = None) -> Figure:
    """Return any MIME bundle as a figure, which says what it lacks."""
    drawn = bundle_figure(data, metadata=metadata)
    if drawn is not None:
        return drawn
    text = bundle_text(data)
    return _lacking(Figure(f"<pre>{escape(text)}</pre>", text), unrendered(data))


def _lacking(drawn: Figure, parts: list[str]) -> Figure:
    if not parts:
        return drawn
    note = f"removed: {', '.join(parts)}"
    html = f'{drawn.html}<div class="lk-mute">{escape(note)}</div>'
    return replace(drawn, html=html, text=f"{drawn.text} ({note})", is_incomplete=True)


def bundle_figure(data: Mapping[str, Any], fallback: str = "display", metadata: Any = None) -> Figure | None:
    """Return the MIME bundle of a value or `display(...)` as a figure, or None if it only has plain text."""
    plain = data.get("text/plain")
    text = clip(plain if isinstance(plain, str) and plain else fallback)
    for mime in RASTER:
        if mime in data:
            return raster(mime, as_bytes(data[mime]), text, _width_in(metadata, mime))
    if "image/svg+xml" in data:
        return svg(as_bytes(data["image/svg+xml"], encoded=False), text)
    html = _html_in(data)
    if html is None and isinstance(source := data.get("text/markdown"), str):
        html = source if len(source) > MAX_HTML_BYTES else _markdown_html(source)
    if html is None:
        return None
    if len(html) > MAX_HTML_BYTES:
        why = f"its HTML is {size(len(html))}, over the limit of {size(MAX_HTML_BYTES)}"
        return replace(refused(text, why), is_incomplete=True)
    clean = sanitise(html)
    if len(clean.encode()) > 2 * MAX_HTML_BYTES:
        return refused(
            text, f"its sanitised HTML is {size(len(clean))}, over the limit of {size(2 * MAX_HTML_BYTES)}"
        )
    return _lacking(Figure(f'<div class="lk-html">{clean}</div>', text), removed_from_html(html))


def _width_in(metadata: Any, mime: str) -> object:
    of_image = metadata.get(mime) if isinstance(metadata, dict) else None
    return of_image.get("width") if isinstance(of_image, dict) else None


def _markdown_html(source: str) -> str:
    """Convert Markdown to HTML, which is not yet safe."""
    from markdown_it import MarkdownIt  # imported lazily, since few jobs display Markdown

    return str(MarkdownIt().enable(["table", "strikethrough"]).render(source))


def _html_in(data: Mapping[str, Any]) -> str | None:
    """Return the HTML of a bundle, except scikit-learn's, which is unreadable without its stylesheet."""
    html = data.get("text/html")
    is_legible = isinstance(html, str) and html.find('class="sk-text-repr-fallback"', 0, MAX_HTML_BYTES) < 0
    return html if is_legible else None


def is_rich_bundle(data: Mapping[str, Any]) -> bool:
    """Return whether `bundle_figure` would turn a MIME bundle into a figure."""
    has_image = any(mime in data for mime in IMAGES)
    return has_image or _html_in(data) is not None or isinstance(data.get("text/markdown"), str)


def bundle_text(data: Mapping[str, Any]) -> str:
    """Return the plain text of a MIME bundle, or the names of its types."""
    plain = data.get("text/plain")
    return clip(plain if isinstance(plain, str) else ", ".join(str(mime) for mime in islice(data, 4)))


def result_shown(data: bytes | None) -> Shown | Figure | None:
    """Return what a panel shows for a packed result, or None if it is None or cannot be unpacked."""
    if not data:
        return None
    if len(data) > RESULT_BYTES:
        return Shown(f"a result of {size(len(data))}, too large to show here")
    try:
        value = wire.unpack(bytes(data))  # without its content
    except LakeshoreError:
        return None  # `%lakeshore result` raises the error
    if value is None:
        return None
    if is_rich(value) and (rich := figure(value)):
        return rich
    if isinstance(value, wire.Pickled):
        return Shown(clip(value.text, MAX_RESULT))
    if getattr(value, "shape", ()):  # a Series, array or tensor abbreviates its own rows, as in a cell
        return Shown(clip(repr(value), MAX_RESULT))
    return show(value)


def call_shown(data: bytes | None) -> str:
    """Format a packed envelope as a call like ``train(0.1, rounds=40)``. A plain payload gives ``""``."""
    try:
        if len(data or b"") > CALL_BYTES:
            data = outline(data or b"")
        envelope = wire.Envelope.from_bytes(data or b"")
        args, kwargs = envelope.masked(wire.unpack)
    except LakeshoreError:
        return ""
    name = envelope.name.rpartition("<locals>.")[2]
    words = [_argument(value) for value in args]
    words += [f"{clip(str(key), 40)}={_argument(value)}" for key, value in kwargs.items()]
    return f"{name}({', '.join(words)})" if words else name


def _argument(value: Any) -> str:
    """Return an argument in a few words. An object with a long or default repr is named by its class."""
    text = short_repr(value)
    if isinstance(value, wire.Pickled) and value.type and (len(text) > 40 or " object at 0x" in text):
        text = f"{value.type.rpartition('.')[2]}(\u2026)"
    return one_line(text, 40)
