"""The widget for one job's live panel: HTML, plots, the newest figure, and buttons.

It uses plain ipywidgets 7 or 8, without custom JavaScript. The view has its full height once the job runs, so
that the buttons do not move. The box around the HTML uses ``column-reverse``, so that the browser keeps the
newest line in view unless the user has scrolled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import ipywidgets

from lakeshore_widgets import slides
from lakeshore_widgets.plots import PlotView
from lakeshore_widgets.view import classes, close_parts, html_part

_LABELS = {
    "interrupt": (
        "Interrupt",
        "Raise KeyboardInterrupt in the job, which may catch it and return its result",
    ),
    "cancel": ("Cancel", "End the job, without a result"),
    "requeue": ("Run again", "Requeue the job from the start"),
    "detach": ("Detach", "Stop following the job; it keeps running"),
    "freeze": ("Freeze", "Stop updating the panel; the job keeps running"),
    "load": ("Load variables", "Load the job's variables, or its latest snapshot, into this notebook"),
}
GESTURES = tuple(_LABELS)
"""The names of the buttons."""
_WITH_TABLE = ".lakeshore-scroll .lk-live.lk-with-table"
_ROWS = ",".join(f"{_WITH_TABLE} .lk-body {row}" for row in (".lk-cap", "td", "th", "pre", ".lk-scroll>div"))
_CSS = (
    # Each update replaces the content, so the browser's scroll anchoring would make it jump.
    ".lakeshore-scroll{display:flex;flex-flow:column-reverse;align-items:stretch;overflow:auto;flex:1 1 0;"
    "min-width:34%;margin:0;overflow-anchor:none}"
    ".lakeshore-scroll>*{flex:0 0 auto;margin:0 0 auto!important}"
    # A table and the log share the height below the status, so that the names of the columns stay in view.
    ".lakeshore-view:not(.lakeshore-ended)>.lakeshore-content>.lakeshore-scroll{container-type:size}"
    f"{_WITH_TABLE}{{display:flex;flex-flow:column;height:100cqh;overflow-y:auto}}"
    f"{_WITH_TABLE} .lk-body{{flex:1;min-height:90px;grid-auto-rows:minmax(0,1fr);align-items:stretch;"
    "padding-top:0}"
    f"{_WITH_TABLE} .lk-body>div{{display:flex;flex-flow:column;container-type:size}}"
    # Rows and lines are 18px high, and their box is a multiple of that, so that none is cut in two.
    f"{_ROWS}{{line-height:18px;padding-block:0}}"
    f"{_WITH_TABLE} .lk-body>div>:last-child{{max-height:round(down,100cqh - 18px,18px)}}"
    f"{_WITH_TABLE} .lk-body .lk-scroll{{display:flex;flex-flow:column-reverse;align-items:start}}"
    f"{_WITH_TABLE} .lk-body pre{{align-content:unsafe end}}"
    f"{_WITH_TABLE} .lk-body thead{{position:sticky;top:0;background:var(--lk-bg)!important}}"
    ".lakeshore-figure{flex:0 1 45%;min-width:0;height:100%;overflow:auto;margin:0 0 0 12px}"
    ".lakeshore-figure:not(:has(.lakeshore-panel)){display:none}"
    ".lakeshore-side{flex:0 1 34%;min-width:230px;margin:0 0 0 16px}"
    ".lakeshore-side:has(.lk-plot+.lk-plot){flex-basis:60%}"
    ".lakeshore-side .lk-plots{grid-auto-flow:column;grid-template-columns:none;grid-auto-columns:1fr}"
    ".lakeshore-view:not(.lakeshore-ended) .lakeshore-side:not(:has(.lk-plot)){display:none}"
    # A sidebar takes a part of the window, so the panel's own width decides whether two plots fit.
    ".lakeshore-content{container-type:inline-size}"
    "@container (max-width:820px){.lakeshore-side .lk-plot+.lk-plot{display:none}"
    ".lakeshore-side:has(.lk-plot+.lk-plot){flex-basis:45%}}"
    # JupyterLab skips the cells that are out of view, but not the later panels of a tall cell.
    ".jp-OutputArea-child:nth-child(n+7) .lakeshore-view:not(.lakeshore-ended)>.lakeshore-content"
    "{content-visibility:auto}"
    # In a narrow window, the plot is placed below the other content.
    "@media (max-width:700px){.lakeshore-content:has(.lk-plot){flex-flow:column;height:500px!important}"
    ".lakeshore-content:has(.lk-plot)>"
    ":is(.lakeshore-side,.lakeshore-figure,.lakeshore-series){flex:0 0 auto;max-height:55%;"
    "height:auto;margin:0}.lakeshore-content:has(.lk-plot) .lk-top .lk-nums{display:none}}"
    # A running job has at most four buttons.
    ".lakeshore-kept:not(.lakeshore-ended) button.lakeshore-requeue{display:none}"
    # A job that has not started needs no room yet.
    ".lakeshore-content:has(.lk-unstarted){height:auto!important}"
    ".lakeshore-view>.lakeshore-content:has(.lk-unstarted)>.lakeshore-scroll{container-type:normal!important}"
    # The details unfold at the end of the row of buttons. The record has its own.
    ".lakeshore-fold{margin:0 0 0 6px;align-self:center}"
    ".lakeshore-fold .lakeshore-panel.lk-details{margin:0;display:flex;gap:0 4px;align-items:baseline}"
    ".lakeshore-details{flex:1 0 100%;margin:4px 0 0;font-size:12px}"
    ".lakeshore-fold:not(:has([open]))+.lakeshore-details,"
    ".lakeshore-ended :is(.lakeshore-fold,.lakeshore-details){display:none}"
    # The record has its own plots, and only the choice of a metric remains.
    ".lakeshore-ended .lakeshore-content{height:auto!important;flex-flow:column}"
    ".lakeshore-ended .lakeshore-content>:is(.lakeshore-scroll,.lakeshore-side){flex:none;margin:0}"
    ".lakeshore-ended .lakeshore-side{order:-1}"
)


class StreamView(PlotView):
    """A panel for one job.

    Parameters
    ----------
    html : str
        The panel's content. It must be safe HTML, since it is not escaped.
    css : str
        A stylesheet for `html` and `figure`, sent once.
    gestures : sequence of str
        The buttons to show, from `GESTURES`. ``"load"`` is hidden until `offer_load` is called.
    max_height : str
        The CSS height reserved for the content. Longer content scrolls.

    Attributes
    ----------
    html, figure, fold, details : str
        Assign these to update the panel. Each change sends one message.
    """

    html = html_part("_content", "The panel's content.")
    figure = html_part(
        "_figure",
        "The newest figure, next to the content. It is large and rarely changes, so it is sent alone.",
    )
    fold = html_part(
        "_fold",
        "A ``<details>`` element. It is sent alone, since an update would close it and end a selection.",
    )
    details = html_part("_details", "Changing details, which are visible while `fold` is open.")

    def __init__(
        self, html: str = "", *, css: str = "", gestures: Sequence[str] = GESTURES, max_height: str = "280px"
    ) -> None:
        layout = ipywidgets.Layout
        self._content = ipywidgets.HTML(html, layout=layout(width="auto"))
        # A layout or a style is a widget too, and takes as long to open, so the parts share theirs.
        plain = layout()
        part = partial(ipywidgets.HTML, "", layout=plain, style=self._content.style)
        self._figure = part(**classes("lakeshore-figure"))
        scroller = ipywidgets.Box([self._content], layout=plain, **classes("lakeshore-scroll"))
        scroller.tabbable = True  # allows keyboard scrolling; ipywidgets 7 ignores it
        css = self._make_plots() + css
        side = ipywidgets.VBox([self._choice, self._plots], layout=plain, **classes("lakeshore-side"))
        tall = layout(height=max_height)
        body = ipywidgets.Box([scroller, side, self._figure], layout=tall, **classes("lakeshore-content"))
        self._body = body
        self._series: Sequence[tuple[int, int, int, str]] = []
        self._slides: ipywidgets.Box | None = None  # few jobs have a series
        self._on_gesture: Callable[[str], Any] = str
        labels = {gesture: _LABELS[gesture] for gesture in _LABELS if gesture in gestures}
        super().__init__([body], css=_CSS + slides.CSS + css, labels=labels)
        self._fold = part(**classes("lakeshore-fold"))
        self._details = part(**classes("lakeshore-details"))
        row = self.children[-1]
        row.children = (*row.children, self._fold, self._details)

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` on each click, in the thread that receives the widget message."""
        super().on_gesture(callback)
        self._on_gesture = callback

    @property
    def series(self) -> Sequence[tuple[int, int, int, str]]:
        """The fields of `slides.Slides` for each series of images."""
        return self._series

    @series.setter
    def series(self, series: Sequence[tuple[int, int, int, str]]) -> None:
        if self._slides is None:
            self._slides = ipywidgets.Box()
            self._slides.add_class("lakeshore-series")
            self._body.children = (*self._body.children, self._slides)
        views = list(self._slides.children)
        views += [slides.SlidesView(self._on_gesture) for _ in series[len(views) :]]
        for view, fields in zip(views, series, strict=False):
            view.show(slides.Slides(*fields))
        self._slides.children = views[: len(series)]
        self._slides.layout.display = None if series else "none"
        for view in views[len(series) :]:
            close_parts(view)
            view.close()
        self._series = series

    def offer_load(self) -> None:
        """Show the "Load variables" button, even after `retire`."""
        self.add_class("lakeshore-kept")

    def resume(self) -> None:
        """Undo `retire`, `offer_again`, `offer_load` and `report`."""
        self.remove_class("lakeshore-kept")
        super().resume()
