"""The images that a job has displayed, or has yielded under one key.

A series keeps only a sample of its images. It reads any other image from the journal when the user asks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.errors import DispatchError
from lakeshore.notebook.panels.reader import Cursor
from lakeshore.notebook.render.images import Figure, refused
from lakeshore.notebook.render.series import Series, Slide
from lakeshore.notebook.render.values import display_figure, figure, short_repr
from lakeshore.planes.contract import Plane
from lakeshore.worker.display import rich_items

SAMPLE_IMAGES: Final = 64
SAMPLE_BYTES: Final = 4 * 1024 * 1024
"""The size of the images that a panel saves for all of its series, besides the last image of each."""

_keys = itertools.count()


class Place(NamedTuple):
    """Where an image is: in the entry of a journal after the seq `start`, under the key `item` of a dict."""

    start: int
    item: str
    caption: str


class ImageSeries:
    """The images of one series. They come from the log if `is_logged`, and otherwise from the values."""

    def __init__(self, plane: Plane, journal: str, name: str, *, is_logged: bool) -> None:
        self.key = next(_keys)
        self._plane = plane
        self._journal = journal
        self._name = name
        self._is_logged = is_logged
        self._places: list[Place] = []
        self._sample: list[Slide] = []
        self._stride = 1
        self._draw_last: Callable[[], Slide] | None = None
        self._last: Slide | None = None
        self._choice: int | None = None
        self._chosen: Slide | None = None

    def __len__(self) -> int:
        return len(self._places)

    def add(self, place: Place, image: Any, n_series: int) -> None:
        """Add an image: a log item, or a value. It is drawn at once only if it belongs to the sample."""
        position = len(self._places)
        self._places.append(place)
        self._draw_last = lambda: Slide(position, self._drawn(image), place.caption)
        if position % self._stride == 0:
            self._sample.append(self._last_slide())
            self._thin_out(SAMPLE_BYTES // max(2, n_series))

    def _thin_out(self, most_bytes: int) -> None:
        def is_too_large() -> bool:
            n_bytes = sum(len(slide.figure.html) for slide in self._sample)
            return len(self._sample) > SAMPLE_IMAGES or n_bytes > most_bytes

        while len(self._sample) > 1 and is_too_large():
            self._stride *= 2
            self._sample = self._sample[::2]

    def choose(self, position: int) -> None:
        """Show an image from now on. Choosing the last one follows the images that are still to come."""
        self._choice = position if 0 <= position < len(self) - 1 else None

    def shown(self) -> Series:
        """Return what the panel shows, reading the chosen image if necessary."""
        last = self._last_slide()
        sample = [slide for slide in self._sample if slide is not last]
        current = last if self._choice is None else self._slide_at(self._choice)
        return Series(self.key, self._name, len(self), current, (*sample, last), self._is_logged)

    def _last_slide(self) -> Slide:
        if self._draw_last is not None:
            self._last = self._draw_last()
            self._draw_last = None
        assert self._last is not None  # a series is created with its first image
        return self._last

    def _slide_at(self, position: int) -> Slide:
        if position % self._stride == 0:
            return self._sample[position // self._stride]
        if self._chosen is None or self._chosen.position != position:
            place = self._places[position]
            self._chosen = Slide(position, self._read(place), place.caption)
        return self._chosen

    def _read(self, place: Place) -> Figure:
        cursor = Cursor(self._plane, self._journal, place.start)
        try:
            event = next(cursor.read(math.inf), None)
        except DispatchError as error:
            return refused("the image", f"it could not be read: {error}")
        if event is not None and not isinstance(event, str) and cursor.start == place.start:
            image = event.value if self._is_logged else dict(rich_items(event.value)).get(place.item)
            if image is not None and (not self._is_logged or "display" in image):
                return self._drawn(image)
        return refused("the image", "it is no longer stored")

    def _drawn(self, image: Any) -> Figure:
        if self._is_logged:
            return display_figure(image["display"], image.get("metadata"))
        return figure(image) or refused(short_repr(image), "it has no image")
