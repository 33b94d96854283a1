"""The widget for a notebook's recent jobs: one row each, with its own buttons. It uses plain ipywidgets."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ipywidgets

from lakeshore_widgets.button import ImmediateButton
from lakeshore_widgets.view import View, close_parts, html_part

_HINTS = {
    "open": "Show or hide the curves, the log and the result",
    "compare": "Compare the recent runs of this cell: their curves, parameters and code",
    "load": "Load the job's stored variables into this notebook",
    "cancel": "Cancel the unfinished jobs of this row",
}
_CSS = (
    ".lakeshore-recent{container-type:inline-size}"
    ".lakeshore-recent>.lakeshore-buttons{display:none}"
    ".lakeshore-entry{border-top:1px solid rgba(128,128,128,.28);padding:5px 0}"
    ".lakeshore-entry:first-child{margin-top:4px}"
    ".lakeshore-line{align-items:center;gap:2px 12px;overflow:visible}"
    ".lakeshore-line>:first-child{flex:1 1 0;min-width:0;margin:0}"
    ".lakeshore-line>.lakeshore-buttons{flex:0 0 auto;min-width:206px;gap:6px;overflow:visible}"
    ".lakeshore-line>.lakeshore-buttons button{min-width:58px}"
    ".lakeshore-line>.lakeshore-buttons button:nth-child(2){min-width:78px}"
    ".lakeshore-entry>:not(.lakeshore-line){margin-top:6px!important}"
    ".jp-OutputArea-output .lakeshore-entry>.lakeshore-view{margin-right:0!important}"
    "@container (max-width:560px){.lakeshore-line{flex-flow:column;align-items:stretch}"
    ".lakeshore-line>:first-child{flex:0 0 auto}}"
)


class _Row(ipywidgets.VBox):  # type: ignore[misc]  # ipywidgets has no types
    """A line of HTML with buttons, above an optional report and an optional view."""

    def __init__(self, on_click: Callable[[str], Any]) -> None:
        self.text, self.report = ipywidgets.HTML(), ipywidgets.HTML()
        self.buttons: dict[str, Any] = {}
        for action, hint in _HINTS.items():
            kind = ImmediateButton if action == "cancel" else ipywidgets.Button  # the others read the plane
            self.buttons[action] = kind(tooltip=hint, layout=ipywidgets.Layout(width="auto", margin="0"))
            self.buttons[action].on_click(lambda _, action=action: on_click(action))
        buttons = ipywidgets.HBox(list(self.buttons.values()))
        buttons.add_class("lakeshore-buttons")
        self._line = ipywidgets.HBox([self.text, buttons])
        self._line.add_class("lakeshore-line")
        super().__init__([self._line])
        self.add_class("lakeshore-entry")

    def show(self, html: str, labels: Mapping[str, str], report: str, opened: Any) -> None:
        self.text.value, self.report.value = html, report
        for action, button in self.buttons.items():
            button.description = labels.get(action, action)
            button.layout.display = None if action in labels else "none"
        self.children = (self._line, *([self.report] if report else []), *([opened] if opened else []))

    def close(self) -> None:
        self.children = (self._line, self.report)  # an opened view belongs to its panel
        close_parts(self)
        super().close()


class RecentView(View):
    """A list of jobs and sweeps. Its parts must be safe HTML, since they are not escaped.

    Parameters
    ----------
    css : str
        A stylesheet for the parts, sent once.
    gestures : sequence of str
        Unused, because each row has its own buttons.

    Attributes
    ----------
    head, foot : str
        The HTML above and below the rows.
    rows : list of (str, str, mapping, str, Widget or None)
        For each row: its key, its HTML, the label of each visible button (``"open"``, ``"compare"``,
        ``"load"`` and ``"cancel"``), the outcome of a click, and the view to show below it. A click is the
        gesture ``"BUTTON KEY"``.
    """

    head = html_part("_head", "The HTML above the rows.")
    foot = html_part("_foot", "The HTML below the rows.")

    def __init__(self, *, css: str = "", gestures: Sequence[str] = ()) -> None:
        self._head, self._foot, self._list = ipywidgets.HTML(), ipywidgets.HTML(), ipywidgets.VBox()
        self._rows: list[tuple[str, str, Mapping[str, str], str, Any]] = []
        self._widgets: dict[str, _Row] = {}
        self._callback: Callable[[str], Any] = str
        super().__init__([self._head, self._list, self._foot], css=_CSS + css, labels={})
        self.add_class("lakeshore-recent")

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` on each click, in the thread that receives the widget message."""
        self._callback = callback

    @property
    def rows(self) -> list[tuple[str, str, Mapping[str, str], str, Any]]:
        """The content of each row."""
        return self._rows

    @rows.setter
    def rows(self, rows: list[tuple[str, str, Mapping[str, str], str, Any]]) -> None:
        # A row keeps its widgets, so a click never reaches a job that has just moved to that position.
        old, self._widgets, self._rows = self._widgets, {}, rows
        for key, html, labels, report, opened in rows:
            self._widgets[key] = old.pop(key) if key in old else self._new_row(key)
            self._widgets[key].show(html, labels, report, opened)
        self._list.children = list(self._widgets.values())
        for row in old.values():
            row.close()

    def _new_row(self, key: str) -> _Row:
        return _Row(lambda action: self._callback(f"{action} {key}"))
