"""A series of images as one image with a slider."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import ipywidgets

CSS = (
    ".lakeshore-series{flex:0 1 45%;min-width:0;height:100%;overflow:auto;margin:0 0 0 12px;"
    "flex-flow:row wrap;gap:0 12px;align-content:start}"
    ".lakeshore-slides{flex:1 1 140px;min-width:0;overflow:visible}"
    ".lakeshore-slides>*{margin:0;flex:none}"
    ".lakeshore-slides>.widget-slider{width:100%;max-width:360px;height:22px;padding:0 4px}"
    ".lakeshore-view:not(.lakeshore-ended) .lakeshore-slides img{max-height:230px;object-fit:contain;"
    "object-position:left top}"
    ".lakeshore-ended .lakeshore-series{flex:none;height:auto;margin:4px 0 0}"
    ".lakeshore-ended .lakeshore-slides{flex:0 1 auto;min-width:300px}"
)


class Slides(NamedTuple):
    """The state of a series: its key, its number of images, and the position and safe HTML of one image."""

    key: int
    n: int
    position: int
    html: str


class SlidesView(ipywidgets.VBox):  # type: ignore[misc]  # ipywidgets has no types
    """One series. Moving its slider is the gesture ``"image KEY POSITION"``."""

    def __init__(self, on_gesture: Callable[[str], Any]) -> None:
        self._slider = ipywidgets.IntSlider(min=0, max=0, readout=False, tooltip="Choose an image")
        self._image = ipywidgets.HTML()
        super().__init__([self._slider, self._image])
        self.add_class("lakeshore-slides")
        self._on_gesture = on_gesture
        self._key = -1
        self._updater: int | None = None
        """The thread that is in `show`. Changes in any other thread come from the user."""
        self._slider.observe(self._on_move, "value")

    def _on_move(self, change: dict[str, Any]) -> None:
        if self._updater != threading.get_ident():
            self._on_gesture(f"image {self._key} {change['new']}")

    def show(self, slides: Slides) -> None:
        """Show an image. The slider moves only to follow new images, since the user may be dragging it."""
        slider = self._slider
        is_following = slides.key != self._key or (
            slider.value == slider.max and slides.position > slider.max
        )
        self._key = slides.key
        self._updater = threading.get_ident()
        try:
            with slider.hold_sync():
                slider.max = slides.n - 1
                if is_following:
                    slider.value = slides.position
        finally:
            self._updater = None
        slider.layout.visibility = None if slides.n > 1 else "hidden"
        self._image.value = slides.html
