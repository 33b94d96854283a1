"""The plots of a view, with a list from which the user chooses a metric."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import ipywidgets

from lakeshore_widgets.view import View, classes, html_part

_CSS = (
    ".lakeshore-choice{width:auto;max-width:100%;align-self:flex-start;height:24px;line-height:24px;"
    "margin:2px 0 0;flex:none}"
    ".lakeshore-choice>label{width:auto!important;font-size:12px;line-height:24px!important}"
    ".lakeshore-choice>select{height:24px!important;font-size:12px!important;border-radius:4px!important;"
    "min-width:0}"
    ".lakeshore-choice.jupyter-widgets-disconnected{display:none}"
    ".lakeshore-plots{margin:0;flex:none}"
)


class PlotView(View):
    """A view with plots. Subclasses place `_choice` and `_plots` in their content.

    Attributes
    ----------
    plot : str
        The plots, which must be safe HTML. Each change sends one message.
    choices : (list of (str, str), str)
        The label and key of each metric, and the selected key. The list is hidden if it is empty. Choosing a
        metric is the gesture ``"plot KEY"``.
    """

    plot = html_part("_plots", "The plots.")

    def _make_plots(self) -> str:
        """Create the widgets, and return their stylesheet."""
        self._plots = ipywidgets.HTML("", **classes("lakeshore-plots"))
        hidden = ipywidgets.Layout(display="none")
        self._choice = ipywidgets.Dropdown(description="Metric", layout=hidden, **classes("lakeshore-choice"))
        self._choices: tuple[Sequence[tuple[str, str]], str] = ([], "")
        self._updater: int | None = None
        """The thread that is setting `choices`. Changes in any other thread come from the user."""
        return _CSS

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` on each click, in the thread that receives the widget message."""
        super().on_gesture(callback)

        def choose(change: dict[str, Any]) -> None:
            if self._updater != threading.get_ident():
                callback(f"plot {change['new']}")

        self._choice.observe(choose, "value")

    @property
    def choices(self) -> tuple[Sequence[tuple[str, str]], str]:
        """The label and key of each metric, and the selected key."""
        return self._choices

    @choices.setter
    def choices(self, choices: tuple[Sequence[tuple[str, str]], str]) -> None:
        options, key = choices
        self._updater = threading.get_ident()
        try:
            with self._choice.hold_sync():
                if options != self._choices[0]:
                    self._choice.options = options
                if options:
                    self._choice.value = key
        finally:
            self._updater = None
        self._choice.layout.display = None if options else "none"
        self._choices = choices
