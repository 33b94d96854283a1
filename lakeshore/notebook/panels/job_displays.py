"""Collect what a job displays and its rich values, and decide where each of them appears.

- A series of images appears in the panel, with a slider.
- If Jupyter's renderers may draw the job's displays, and any display is more than an image, the displays
  become outputs of the cell, below the panel.
- Otherwise they appear in the panel, after sanitizing.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any, Final, NamedTuple

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import one_line, plural
from lakeshore.errors import DispatchError
from lakeshore.notebook.panels.reader import Cursor
from lakeshore.notebook.panels.script_trust import why_sanitized
from lakeshore.notebook.render.images import IMAGES, Figure, Series, Slide, refused
from lakeshore.notebook.render.panel import caption_html
from lakeshore.notebook.render.state import PanelState
from lakeshore.notebook.render.values import (
    bundle_text,
    display_figure,
    figure,
    is_image,
    is_rich_bundle,
    short_repr,
)
from lakeshore.planes.contract import LOG_SUFFIX, Plane
from lakeshore.worker.display import COLOUR, Formatted, rich_items, size_of, step_caption
from lakeshore.worker.rich_values import TABLE_ID

FIGURE_SECONDS = 0.5
"""Minimum interval between two updates of a job's figures."""
FIRST_OUTPUTS: Final = 36
DISPLAYS_SHOWN: Final = 8
"""A cell gets the first and the last displays of a job, since JupyterLab hides outputs after the fiftieth."""
OUTPUT_BYTES = 16 * 1024 * 1024
DISPLAY_BYTES = 2 * 1024 * 1024
"""The total size of the displays below a panel, and within one. The last display is shown at any size."""
SERIES_IMAGES: Final = 4
"""The number of consecutive images that form a series."""
MOST_KEYS: Final = 8
"""The number of keys of yielded dicts that get their own figure. Further images share one series."""
_HEADING_CHARACTERS: Final = 200
_RESULT: Final = "lakeshore-returned"
SAMPLE_IMAGES: Final = 64
SAMPLE_BYTES: Final = 4 * 1024 * 1024
"""The size of the images that a panel saves for all of its series, besides the last image of each."""
_keys = itertools.count()


class _Entry(NamedTuple):
    output: Formatted
    n_bytes: int
    heading: str


class _Source(NamedTuple):
    """What identifies a series. `item` is None for the images that the job has displayed."""

    is_logged: bool
    item: str | None


_DISPLAYED: Final = _Source(is_logged=True, item=None)


class JobDisplays:
    """The displays and rich values of one job. `refresh` puts them into `panel` and `outputs`.

    Attributes
    ----------
    adds_outputs : bool
        Whether the panel can add outputs to its cell.
    owner : str or None
        The job's owner.
    outputs : list of Formatted
        The outputs below the panel. An unchanged output remains the same object.
    """

    def __init__(self, plane: Plane, panel: PanelState) -> None:
        self._plane = plane
        self._panel = panel
        self.adds_outputs = False
        self.owner: str | None = None
        self.outputs: list[Formatted] = []
        self._series: dict[_Source, ImageSeries] = {}
        self._values: dict[str, Any] = {}
        """The latest yielded value of each key that is not an image, or its `Figure` once it is drawn."""
        self._is_changed = False
        self._refreshed_at = 0.0
        self._has_chosen = False
        self._has_ended = False
        self._reset_entries()

    def _reset_entries(self) -> None:
        self._entries: dict[str | int, _Entry] = {}  # by id, or by number where there is none
        self._figures: dict[str | int, Figure] = {}
        self._ids: set[str] = set()
        self._n_displays = 0  # including the omitted ones, but not those that only a series has
        self._next_number = 0
        self._printed = ""  # the end of the text since the last display
        self._n_first = FIRST_OUTPUTS  # the number of entries before the omitted ones
        self._run: list[int] = []  # the numbers of the first few of the latest consecutive images

    def clear(self) -> None:
        """Forget the displays, as `clear_output` does. The yielded values remain."""
        self._reset_entries()
        self._series.pop(_DISPLAYED, None)
        self._is_changed = True

    def forget_log(self) -> None:
        """Forget everything that came from the log."""
        self.clear()
        self._series = {source: each for source, each in self._series.items() if not source.is_logged}

    def forget_values(self) -> None:
        """Forget everything that came from the values."""
        self._values.clear()
        self._series = {source: each for source, each in self._series.items() if source.is_logged}
        self._is_changed = True

    def take_value(self, value: Any, start: int) -> None:
        """Take the rich items of a yielded value, which follows the seq `start`."""
        for key, item in rich_items(value):
            self._is_changed = True
            if is_image(item):
                self._add_image(_Source(False, key), Place(start, key, step_caption(value)), item)
            elif key in self._values or len(self._values) < MOST_KEYS:
                self._values[key] = item

    def take_text(self, text: str) -> None:
        """Take printed text, whose last line may be the heading of the next display."""
        self._printed = (self._printed + text[-_HEADING_CHARACTERS:])[-_HEADING_CHARACTERS:]

    def _heading(self) -> str:
        line = self._printed.rstrip().rpartition("\n")[2]
        return "" if "\r" in line else one_line(COLOUR.sub("", line), _HEADING_CHARACTERS)

    def take_display(self, item: Mapping[str, Any], start: int) -> str:
        """Take an item of the log, which follows the seq `start`. Return its text if it only has text."""
        data = item["display"]
        id = item.get("id")
        is_text = data.keys() <= {"text/plain"}
        if is_text and not isinstance(id, str):
            return f"{bundle_text(data)}\n"
        self._is_changed = True
        if isinstance(id, str):
            self._keep(id, item)
        elif item.get("result") and _RESULT not in self._ids:
            self._keep(_RESULT, item)
        elif not _is_only_image(data):
            self._keep(self._new_number(), item)
        elif isinstance(key := item.get("item"), str):
            self._add_image(_Source(True, key), Place(start, key, str(item.get("step", ""))), item)
        else:
            self._add_image(_DISPLAYED, Place(start, "", self._heading()), item)
            self._keep_image(item)
        self._printed = ""
        return ""

    def _new_number(self) -> int:
        self._next_number += 1
        return self._next_number

    def _add_image(self, source: _Source, place: Place, image: Any) -> None:
        if source.item is not None and source not in self._series and len(self._series) >= MOST_KEYS:
            place = place._replace(caption=f"{source.item} {place.caption}".strip())
            source = source._replace(item="")
        if source not in self._series:
            journal = self._panel.id + (LOG_SUFFIX if source.is_logged else "")
            name = one_line(source.item or "", 60)
            self._series[source] = ImageSeries(self._plane, journal, name, is_logged=source.is_logged)
        self._series[source].add(
            place._replace(caption=one_line(place.caption, 80)), image, len(self._series)
        )

    def _keep_image(self, item: Mapping[str, Any]) -> None:
        """Keep a displayed image in its place, unless it is one of a series."""
        run = self._run
        if len(run) == SERIES_IMAGES:
            return
        number = self._new_number()
        self._keep(number, item)
        self._run = [*run, number]
        if len(self._run) == SERIES_IMAGES:
            self._n_displays -= SERIES_IMAGES
            for each in self._run:
                self._drop(each)

    def _keep(self, key: str | int, item: Mapping[str, Any]) -> None:
        if key not in self._ids:
            self._n_displays += 1
            self._run = []
        if isinstance(key, str):
            self._ids.add(key)
        metadata = item.get("metadata")
        output = Formatted(item["display"], metadata if isinstance(metadata, dict) else {})
        heading = self._entries[key].heading if key in self._entries else self._heading()
        self._entries[key] = _Entry(output, size_of(output.data), heading)
        self._figures.pop(key, None)
        while len(self._entries) > 1 and self._is_too_much():
            self._n_first = min(self._n_first, len(self._entries) - 2)
            self._drop(next(islice(self._entries, self._n_first, None)))

    def _is_too_much(self) -> bool:
        n_bytes = sum(entry.n_bytes for entry in self._entries.values())
        return len(self._entries) > self._n_first + DISPLAYS_SHOWN or n_bytes > OUTPUT_BYTES

    def _drop(self, key: str | int) -> None:
        self._entries.pop(key, None)
        self._figures.pop(key, None)

    def choose(self, key: int, position: int) -> None:
        """Show another image of a series at the next `show_choices`."""
        for series in list(self._series.values()):
            if series.key == key:
                series.choose(position)
                self._has_chosen = True

    def show_choices(self) -> None:
        """Update the panel's series if the user has moved a slider."""
        if self._has_chosen:
            self._has_chosen = False
            keys = {series.key for series in self._panel.series}
            self._panel.series = [each.shown() for each in self._series.values() if each.key in keys]

    def refresh(self, *, has_ended: bool, at_once: bool = False) -> bool:
        """Update the panel and the outputs if anything is new, and return whether anything was."""
        self._is_changed = self._is_changed or has_ended != self._has_ended
        self._has_ended = has_ended
        is_due = at_once or has_ended or time.monotonic() - self._refreshed_at > FIGURE_SECONDS
        if not self._is_changed or not is_due:
            return False
        self._lay_out()
        self._is_changed = False  # only now, since the plane may have been unavailable
        self._refreshed_at = time.monotonic()
        return True

    def use_outputs(self) -> None:
        """Let the displays become outputs of the cell from now on."""
        self.adds_outputs = True
        self._is_changed = self._is_changed or bool(self._entries)
        self.refresh(has_ended=self._has_ended, at_once=True)

    def _lay_out(self) -> None:
        panel = self._panel
        rich = {key: entry.output for key, entry in self._entries.items() if key != TABLE_ID}
        reason = ""
        needs_renderer = any(not _is_plain(output.data) for output in rich.values())
        if needs_renderer:
            reason = why_sanitized(self._plane, panel.id, self.owner, adds_outputs=self.adds_outputs)
        below = rich if needs_renderer and not reason else {}
        inside = [key for key in self._entries if key not in below]
        if not below:
            inside = self._last_fitting(inside)
        numbers = [key for key in (*below, *inside) if self._is_in_series(key)]
        has_slider = len(self._series.get(_DISPLAYED, ())) > len(numbers)
        n_omitted = self._n_displays - len(below) - len(inside)
        if has_slider:
            inside = [key for key in inside if key not in numbers]
        if below and n_omitted:
            self.outputs = self._with_gap(list(below.values()), n_omitted)
        else:
            self.outputs = self._with_headings(below)
        headings = self._headings_of(inside)
        panel.displays = [_headed(self._figure_of(key), headings.get(key, "")) for key in inside]
        panel.displays += self._value_figures()
        panel.displays_before = 0 if below else n_omitted
        panel.sanitized = reason if any(shown.is_incomplete for shown in panel.displays) else ""
        panel.series = [
            series.shown() for source, series in self._series.items() if has_slider or source != _DISPLAYED
        ]
        panel.shows_result = TABLE_ID in inside or self._shows_result(is_below=_RESULT in below)

    def _shows_result(self, *, is_below: bool) -> bool:
        """Return whether a display makes the result's text needless. An estimator's text says more."""
        if _RESULT not in self._entries:
            return False
        data = self._entries[_RESULT].output.data
        return is_rich_bundle(data) or (is_below and "text/html" not in data)

    def _is_in_series(self, key: str | int) -> bool:
        return isinstance(key, int) and _is_only_image(self._entries[key].output.data)

    def _last_fitting(self, keys: list[str | int]) -> list[str | int]:
        keys = keys[-DISPLAYS_SHOWN:]
        while len(keys) > 1 and sum(len(self._figure_of(key).html) for key in keys) > DISPLAY_BYTES:
            del keys[0]
        return keys

    def _figure_of(self, key: str | int) -> Figure:
        if key not in self._figures:
            drawn = display_figure(*self._entries[key].output)
            self._figures[key] = replace(drawn, id=key if isinstance(key, str) else None)
        return self._figures[key]

    def _value_figures(self) -> list[Figure]:
        for key, value in self._values.items():
            if not isinstance(value, Figure | None):
                self._values[key] = figure(value)
        return [drawn for drawn in self._values.values() if drawn is not None]

    def _headings_of(self, keys: Collection[str | int]) -> dict[str | int, str]:
        """Return the printed lines that tell several displays apart, if the cell has room for them."""
        headings = {key: self._entries[key].heading for key in keys if self._entries[key].heading}
        return headings if 1 < len(headings) <= FIRST_OUTPUTS + DISPLAYS_SHOWN - len(keys) else {}

    def _with_headings(self, below: dict[str | int, Formatted]) -> list[Formatted]:
        headings = self._headings_of(below)
        outputs = []
        for key, output in below.items():
            if key in headings:
                outputs.append(Formatted({"text/plain": headings[key]}, {}))
            outputs.append(output)
        return outputs

    def _with_gap(self, outputs: list[Formatted], n_omitted: int) -> list[Formatted]:
        first, last = outputs[: self._n_first], outputs[self._n_first :]
        if not self._has_ended:  # each new display would move the others, which the browser then draws again
            n_omitted += len(last[:-1])
            last = last[-1:]
        command = f"%lakeshore logs {shorten_ids(self._panel.id)}"
        text = f"{n_omitted:,} earlier {plural(n_omitted, 'display')} omitted here: {command}"
        return [*first, Formatted({"text/plain": text}, {}), *last]


def _headed(drawn: Figure, heading: str) -> Figure:
    return replace(drawn, html=caption_html(heading) + drawn.html) if heading else drawn


def _is_plain(data: Mapping[str, Any]) -> bool:
    """Return whether a panel shows a bundle as well as Jupyter's renderers would."""
    return all(mime == "text/plain" or mime in IMAGES for mime in data)


def _is_only_image(data: Mapping[str, Any]) -> bool:
    return _is_plain(data) and any(mime in data for mime in IMAGES)


# The images that a job has displayed, or has yielded under one key. A series keeps only a sample of its
# images. It reads any other image from the journal when the user asks.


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
