"""Render images as ``<img src="data:...">``. Like all values, images are untrusted and are checked first.

The element declares the image's size, so that the layout does not shift while the browser decodes the image.
"""

from __future__ import annotations

import base64
import binascii
import re
from dataclasses import dataclass
from html import escape
from typing import Any, Final, NamedTuple

from lakeshore.base.text import size

MAX_IMAGE_BYTES = 1024 * 1024
MAX_PIXELS = 25_000_000
MAX_SIDE = 1024
"""Maximum side length of a PIL image, in pixels. A larger image is scaled down before it is sent."""
SHOWN_WIDTH, SHOWN_HEIGHT = 900, 420
"""Maximum displayed size, in CSS pixels."""
RASTER = ("image/png", "image/jpeg", "image/gif", "image/webp")
IMAGES = (*RASTER, "image/svg+xml")
_SVG_TAG = re.compile(rb"<svg\b[^>]{0,4096}")
_SVG_SIDE = re.compile(rb"""\s(width|height)\s*=\s*["']\s*([0-9]{1,6}(?:\.[0-9]{0,6})?)\s*(px|pt)?\s*["']""")
_SLIDE: Final = (
    "this.parentNode.querySelectorAll('.lk-slide')"
    ".forEach((slide,n)=>slide.style.display=n==this.value?'':'none')"
)


@dataclass(frozen=True, slots=True)
class Figure:
    """An image or a display, as safe HTML and as a line of text for front ends without HTML."""

    html: str
    text: str
    id: str | None = None
    """The id of a display that can be updated."""
    is_incomplete: bool = False
    """Whether the HTML lacks parts of the display that Jupyter's renderers would draw."""


def shrunk(value: Any) -> Any:
    """Scale a PIL image down to at most `MAX_SIDE` pixels per side. Return other values unchanged."""
    size, is_image = getattr(value, "size", None), callable(getattr(value, "thumbnail", None))
    if not is_image or not isinstance(size, tuple) or max(size, default=0) <= MAX_SIDE:
        return value
    copy = value.copy()
    copy.thumbnail((MAX_SIDE, MAX_SIDE))
    return copy


def raster(mime: str, raw: bytes | None, text: str, width: object = None) -> Figure:
    """Return a raster image as a figure, or the reason why it is not shown. `width` is from its metadata."""
    if raw is None:
        return refused(text, f"its {mime} data is not valid base64")
    if len(raw) > MAX_IMAGE_BYTES:
        return refused(text, f"its image is {size(len(raw))}, over the limit of {size(MAX_IMAGE_BYTES)}")
    if not dimensions_ok(raw):
        return refused(text, f"its {mime} data is invalid or has over {MAX_PIXELS:,} pixels")
    dims: tuple[float, float] | None = dimensions(raw)
    if dims is not None and isinstance(width, int | float) and 0 < width < MAX_PIXELS:
        dims = width, dims[1] * width / dims[0]
    return _image(mime, raw, text, dims)


def svg(raw: bytes | None, text: str) -> Figure:
    """Return an SVG as a figure, or the reason why it is not shown."""
    if raw is None or len(raw) > MAX_IMAGE_BYTES // 4 or b"<!ENTITY" in raw:
        return refused(text, f"its SVG is invalid, declares entities or is over {size(MAX_IMAGE_BYTES // 4)}")
    # Unlike inline SVG, an SVG in an <img> cannot run scripts or fetch resources.
    tag = _SVG_TAG.search(raw)
    lengths = _SVG_SIDE.findall(tag[0]) if tag else []
    sides = {side: float(n) * (4 / 3 if unit == b"pt" else 1) for side, n, unit in lengths}
    dims = (sides[b"width"], sides[b"height"]) if len(sides) == 2 else None
    return _image("image/svg+xml", raw, text, dims)


def _image(mime: str, raw: bytes, text: str, dims: tuple[float, float] | None) -> Figure:
    data, shape = base64.b64encode(raw).decode("ascii"), ""
    if dims and min(dims) > 0:
        scale = min(1.0, SHOWN_WIDTH / dims[0], SHOWN_HEIGHT / dims[1])
        width, height = (max(1, round(side * scale)) for side in dims)
        shape = f' width="{width}" height="{height}"'
    return Figure(f'<img alt="{escape(text[:120])}"{shape} src="data:{mime};base64,{data}">', text)


def refused(text: str, why: str) -> Figure:
    """Return a figure that explains why something is not shown."""
    note = f"{text}: not shown because {why}"
    return Figure(f'<p class="lk-mute">{escape(note)}</p>', note)


def as_bytes(data: Any, *, encoded: bool = True) -> bytes | None:
    """Return a display's data as bytes, or None if it is neither bytes nor valid base64."""
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    if not isinstance(data, str):
        return None
    return decode(data) if encoded else data.encode("utf-8", "replace")


def decode(text: str) -> bytes | None:
    """Decode base64, or return None if the text is not valid base64."""
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except (binascii.Error, ValueError):
        return None


def dimensions_ok(raw: bytes) -> bool:
    """Return whether a raster image declares its size and is within `MAX_PIXELS`."""
    dims = dimensions(raw)
    return dims is not None and 0 < dims[0] * dims[1] <= MAX_PIXELS


def dimensions(raw: bytes) -> tuple[int, int] | None:
    """Return the (width, height) that a PNG, GIF, WebP or JPEG declares, or None for other data."""

    def big(at: int, n: int) -> int:
        return int.from_bytes(raw[at : at + n], "big")

    def little(at: int, n: int) -> int:
        return int.from_bytes(raw[at : at + n], "little")

    if raw[:8] == b"\x89PNG\r\n\x1a\n" and raw[12:16] == b"IHDR":
        return big(16, 4), big(20, 4)
    if raw[:6] in (b"GIF87a", b"GIF89a"):
        return little(6, 2), little(8, 2)
    if raw[:4] == b"RIFF" and raw[8:12] == b"WEBP":
        if raw[12:16] == b"VP8X":
            return little(24, 3) + 1, little(27, 3) + 1
        if raw[12:16] == b"VP8L":
            bits = little(21, 4)
            return (bits & 0x3FFF) + 1, (bits >> 14 & 0x3FFF) + 1
        return little(26, 2) & 0x3FFF, little(28, 2) & 0x3FFF
    if raw[:2] == b"\xff\xd8":
        at = 2
        while at + 9 < len(raw) and raw[at] == 0xFF:
            marker = raw[at + 1]
            if 0xC0 <= marker <= 0xCF and marker not in (0xC4, 0xC8, 0xCC):
                return big(at + 7, 2), big(at + 5, 2)
            at += 2 + max(2, big(at + 2, 2))
    return None


# Render a series of images as one image with a slider. The slider of a record needs no kernel. Where its
# script is removed, the last image remains.


class Slide(NamedTuple):
    """An image, its position in the series from 0, and a caption such as ``"epoch 3"``."""

    position: int
    figure: Figure
    caption: str = ""


@dataclass(frozen=True, slots=True)
class Series:
    """What a panel shows of a series.

    Attributes
    ----------
    key : int
        Identifies the series within its panel.
    name : str
        The key of the images in the yielded dicts, or ``""``.
    n : int
        The number of images.
    current : Slide
        The image that the user has chosen, or else the last one.
    sample : tuple of Slide
        Evenly spaced images for the record, which end with the last one.
    is_logged : bool
        Whether the images are in the job's log instead of its stream.
    """

    key: int
    name: str
    n: int
    current: Slide
    sample: tuple[Slide, ...]
    is_logged: bool

    def caption(self, slide: Slide) -> str:
        """Return the text above an image."""
        count = f"{slide.position + 1:,} of {self.n:,}" if self.n > 1 else ""
        return " · ".join(filter(None, (self.name, slide.caption, count)))


def slide_html(series: Series, slide: Slide) -> str:
    """Return one image below its caption."""
    return f'<div class="lk-cap lk-mute">{escape(series.caption(slide))}</div>{slide.figure.html}'


def series_html(series: Series, *, is_final: bool) -> str:
    """Return the last image. A final record also has the earlier images of the sample, and a slider."""
    *earlier, last = series.sample
    shown = f'<div class="lk-slide">{slide_html(series, last)}</div>'
    if not is_final or not earlier:
        return f'<div class="lk-fig">{shown}</div>'
    hidden = (
        f'<div class="lk-slide" style="display:none">{slide_html(series, each)}</div>' for each in earlier
    )
    slider = (
        f'<input type="range" class="lk-slider" aria-label="{escape(series.name or "image")}" min="0" '
        f'max="{len(earlier)}" value="{len(earlier)}" oninput="{_SLIDE}">'
    )
    return f'<div class="lk-fig lk-series">{slider}{"".join(hidden)}{shown}</div>'
