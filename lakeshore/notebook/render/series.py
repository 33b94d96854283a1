"""Render a series of images as one image with a slider.

The slider of a record needs no kernel. Where its script is removed, the last image remains.
"""

from __future__ import annotations

from dataclasses import dataclass
from html import escape
from typing import Final, NamedTuple

from lakeshore.notebook.render.images import Figure

_SLIDE: Final = (
    "this.parentNode.querySelectorAll('.lk-slide')"
    ".forEach((slide,n)=>slide.style.display=n==this.value?'':'none')"
)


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
