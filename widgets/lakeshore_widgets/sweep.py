"""The widget for many jobs: a table whose headings are buttons, using plain ipywidgets 7 or 8.

The headings and the rows share one grid. The rows are a single HTML element that inherits the grid's columns.
If the rows have buttons, those are in a column of their own, and both inherit the grid's rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import ipywidgets

from lakeshore_widgets.button import ImmediateButton
from lakeshore_widgets.plots import PlotView
from lakeshore_widgets.view import html_part

_LABELS = {
    "interrupt": ("Interrupt all", "Raise KeyboardInterrupt in the running jobs, and cancel the queued ones"),
    "cancel": ("Cancel", "Cancel all unfinished jobs"),
    "requeue": ("Run failed again", "Requeue the failed jobs from the start"),
    "detach": ("Detach", "Stop following the jobs; they keep running"),
    "freeze": ("Freeze", "Stop updating the panel; the jobs keep running"),
}
_SUBGRID = "display:grid;grid-column:1/-1;grid-template-columns:subgrid"
_ROWS = ".lakeshore-grid>.lakeshore-rows"
_GRIDS = f"{_ROWS},{_ROWS}>*,{_ROWS} :is(.lakeshore-panel,table,tbody,tr)"
"""The elements between the grid and its rows, which all inherit the grid's columns."""
_CSS = (
    ".lakeshore-grid{overflow-x:auto;align-items:baseline;gap:0;margin:6px 0 0}"
    f"{_GRIDS}{{{_SUBGRID};margin:0;padding:0;width:auto}}"
    f"{_ROWS} thead{{position:absolute;width:1px;height:1px;overflow:hidden;clip-path:inset(50%)}}"
    ".lakeshore-grid>button{width:auto;height:24px;line-height:22px;margin:0;padding:0 14px 0 0;"
    "font-size:12px;color:inherit;background:transparent;box-shadow:none;text-align:right}"
    ".lakeshore-grid>button.lakeshore-text{text-align:left}"
    ".lakeshore-grid>button:hover{text-decoration:underline}"
    ".lakeshore-grid>button:focus-visible{outline-offset:-2px}"
    ".lakeshore-pages{align-items:center;gap:6px;overflow:visible}"
    ".lakeshore-pages .widget-label{font-size:12px}"
    f".lakeshore-loads,.lakeshore-loadable :is({_GRIDS}):not(tr){{grid-template-rows:subgrid;grid-row:1/-1}}"
    f".lakeshore-loadable{_ROWS}{{grid-area:2/2/-1/-1!important;align-self:stretch}}"
    ".lakeshore-loadable>button:first-child{grid-column:2}"
    ".lakeshore-grid>.lakeshore-loads{display:grid;grid-area:2/1/-1;align-self:stretch;margin:0;"
    "padding:0 10px 0 0;overflow:visible}"
    ".lakeshore-loads>button.lakeshore-stop{grid-column:2;margin:0 0 0 4px}"
    ".lakeshore-ended .lakeshore-loads>button.lakeshore-stop{display:none}"
    ".lakeshore-loads>button{grid-column:1}"
    ".lakeshore-loads>button{height:17px;line-height:15px;font-size:11px;padding:0 7px;color:inherit;"
    "background:transparent;box-shadow:none;border:1px solid rgba(128,128,128,.4);border-radius:4px}"
    ".lakeshore-loads>button:hover:enabled{border-color:currentColor}"
    ".lakeshore-view .lakeshore-loads>button:focus-visible{outline-offset:-2px}"
    ".lakeshore-loads.jupyter-widgets-disconnected{display:none!important}"
    # The arrow is placed in the padding, so that column widths do not change.
    ".lakeshore-grid>button:is(.lakeshore-up,.lakeshore-down)::after{position:absolute;margin-left:2px}"
    ".lakeshore-up::after{content:'\\2191'}.lakeshore-down::after{content:'\\2193'}"
)


class SweepView(PlotView):
    """A panel for many jobs. Its parts must be safe HTML, since they are not escaped.

    Parameters
    ----------
    css : str
        A stylesheet for the parts, sent once.
    gestures : sequence of str
        The buttons to show.

    Attributes
    ----------
    head, rows : str
        The header and the table rows. Each change sends one message.
    loads : list of (str, bool)
        For each row, the id of its job and whether its "Load" button is enabled. A click is the gesture
        ``"load ID"``. The buttons change with the next `rows`, so that none is ever beside another job.
    stops : list of (str, bool)
        For each row, the id of its job and whether it has an "Interrupt" button. A click is the gesture
        ``"interrupt ID"``. These buttons also change with the next `rows`.
    columns : list of (str, str, bool)
        Each column's key, heading, and whether it holds text. A click on it is the gesture ``"sort KEY"``.
        The column with the key ``"notes"`` takes the remaining width.
    sort : (str, bool)
        The key of the sort column, and whether the order is descending.
    page : (int, int, int)
        The numbers of the first and last visible rows, and the total number of rows. If there are several
        pages, the view has buttons with the gestures ``"previous"`` and ``"next"``.
    has_failed : bool
        Whether there is a failed job to run again.
    rank : str
        ``"last"`` or ``"best"`` shows a button that switches to the other one, with the gesture ``"rank"``.
    code : str
        The changes in the code, which are shown below the table.
    """

    head = html_part("_head", "The header above the table.")
    code = html_part("_code", "The changes in the code.")

    def __init__(self, *, css: str = "", gestures: Sequence[str] = tuple(_LABELS)) -> None:
        layout = ipywidgets.Layout
        self._head, self._rows = ipywidgets.HTML(""), ipywidgets.HTML("")
        self._rows.add_class("lakeshore-rows")
        self._grid = ipywidgets.GridBox([self._rows])
        self._grid.add_class("lakeshore-grid")
        self.loads: list[tuple[str, bool]] = []
        self._load_buttons: dict[str, Any] = {}
        self.stops: list[tuple[str, bool]] = []
        self._stop_buttons: dict[str, Any] = {}
        self._load_column: Any = None
        self._headings: dict[str, Any] = {}
        self._shared = {"layout": layout(width="auto", margin="0"), "style": ipywidgets.ButtonStyle()}
        self._previous, self._next = (
            ipywidgets.Button(description=text, **self._shared) for text in ("Previous", "Next")
        )
        self._range = ipywidgets.Label("")
        turning = [self._previous, self._next, self._range]
        self._pages = ipywidgets.HBox(turning, layout=layout(display="none", margin="6px 0 0"))
        self._pages.add_class("lakeshore-pages")
        self._code = ipywidgets.HTML("", layout=layout(margin="0"))
        self._rank = ""
        self._switch = ipywidgets.Button(
            tooltip="Choose which value of each curve ranks the jobs", **self._shared
        )
        self._switch.on_click(lambda _: self._callback("rank"))
        self._ranks = ipywidgets.HBox([self._switch], layout=layout(display="none", margin="6px 0 0"))
        self._ranks.add_class("lakeshore-pages")
        self._columns: list[tuple[str, str, bool]] = []
        self._sort, self._page = ("", False), (0, 0, 0)
        self._callback: Callable[[str], Any] = str
        self._previous.on_click(lambda _: self._callback("previous"))
        self._next.on_click(lambda _: self._callback("next"))
        labels = {gesture: _LABELS[gesture] for gesture in _LABELS if gesture in gestures}
        css = _CSS + self._make_plots() + css
        content = [self._head, self._choice, self._plots, self._grid, self._pages, self._ranks, self._code]
        super().__init__(content, css=css, labels=labels)

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` on each click, in the thread that receives the widget message."""
        self._callback = callback
        super().on_gesture(callback)

    @property
    def rows(self) -> str:
        """The HTML table. Its own headings are visible only to screen readers."""
        return str(self._rows.value)

    @rows.setter
    def rows(self, html: str) -> None:
        self._rows.value = html
        has_buttons = self.loads or any(is_shown for _, is_shown in self.stops)
        if has_buttons and self._load_column is None:
            self._load_column = ipywidgets.Box()
            self._load_column.add_class("lakeshore-loads")
            self._grid.add_class("lakeshore-loadable")
            self._arrange()
        if self._load_column is not None:
            self._show_loads()

    def _show_loads(self) -> None:
        # A job keeps its button, so a click that waits for a cell still loads the job that it was meant for.
        old, self._load_buttons = self._load_buttons, {}
        for id, is_enabled in self.loads:
            button = self._load_buttons[id] = old.pop(id) if id in old else self._load_button(id)
            button.disabled = not is_enabled
        old_stops, self._stop_buttons = self._stop_buttons, {}
        for row, (id, is_shown) in enumerate(self.stops, 1):
            if is_shown:
                button = self._stop_buttons[id] = old_stops.pop(id, None) or self._stop_button(id)
                button.layout.grid_row = str(row)
        self._load_column.children = [*self._load_buttons.values(), *self._stop_buttons.values()]
        self._grid.layout.grid_template_rows = f"repeat({max(len(self.loads), len(self.stops)) + 1}, auto)"
        for button in old.values():
            button.close()
        for button in old_stops.values():
            button.layout.close()
            button.close()

    def _stop_button(self, id: str) -> Any:
        layout = ipywidgets.Layout(width="auto")
        hint = f"Raise KeyboardInterrupt in job {id}"
        button = ImmediateButton(
            description="Interrupt", tooltip=hint, layout=layout, style=self._shared["style"]
        )
        button.add_class("lakeshore-stop")
        button.on_click(lambda _: self._callback(f"interrupt {id}"))
        return button

    def _load_button(self, id: str) -> Any:
        button = ipywidgets.Button(description="Load", tooltip=f"Load job {id}", **self._shared)
        button.on_click(lambda _: self._callback(f"load {id}"))
        return button

    @property
    def columns(self) -> list[tuple[str, str, bool]]:
        """Each column's key, heading, and whether it holds text."""
        return self._columns

    @columns.setter
    def columns(self, columns: list[tuple[str, str, bool]]) -> None:
        self._columns = columns
        for key, title, is_text in columns:
            if key not in self._headings:
                heading = self._headings[key] = ipywidgets.Button(
                    description=title, tooltip=f"Sort by {title}", **self._shared
                )
                heading.on_click(lambda _, key=key: self._callback(f"sort {key}"))
                if is_text:
                    heading.add_class("lakeshore-text")
        self._arrange()

    def _arrange(self) -> None:
        widths = ["1fr" if key == "notes" else "max-content" for key, _, _ in self._columns]
        children = [*(self._headings[key] for key, _, _ in self._columns), self._rows]
        if self._load_column is not None:  # on the left, where a wide table does not scroll it out of view
            widths.insert(0, "max-content")
            children.append(self._load_column)
        self._grid.layout.grid_template_columns = " ".join(widths)
        self._grid.children = children

    @property
    def sort(self) -> tuple[str, bool]:
        """The key of the sort column, and whether the order is descending."""
        return self._sort

    @sort.setter
    def sort(self, sort: tuple[str, bool]) -> None:
        for key, _, _ in self._columns:
            if key in (sort[0], self._sort[0]):
                heading = self._headings[key]
                heading.remove_class("lakeshore-up")
                heading.remove_class("lakeshore-down")
                if key == sort[0]:
                    heading.add_class("lakeshore-down" if sort[1] else "lakeshore-up")
        self._sort = sort

    @property
    def page(self) -> tuple[int, int, int]:
        """The numbers of the first and last visible rows, and the total number of rows."""
        return self._page

    @page.setter
    def page(self, page: tuple[int, int, int]) -> None:
        self._page = first, last, n = page
        self._range.value = f"{first} to {last} of {n}"
        self._previous.disabled, self._next.disabled = first <= 1, last >= n
        self._pages.layout.display = None if last - first + 1 < n else "none"

    @property
    def rank(self) -> str:
        """Which values rank the jobs, or ``""`` if there is no choice."""
        return self._rank

    @rank.setter
    def rank(self, rank: str) -> None:
        self._rank = rank
        self._switch.description = f"Rank by {'last' if rank == 'best' else 'best'} value"
        self._ranks.layout.display = None if rank else "none"

    @property
    def has_failed(self) -> bool:
        """Whether there is a failed job to run again."""
        return not self._buttons["requeue"].disabled

    @has_failed.setter
    def has_failed(self, has_failed: bool) -> None:
        self._buttons["requeue"].disabled = not has_failed
