"""The status and the output of a cell, for a page that has not started that cell."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ipywidgets

from lakeshore_widgets.view import close_parts

_CSS = (
    ".jp-OutputArea-child:has(.lakeshore-cell)~.jp-OutputArea-child:not(:has(.lakeshore-cell)){display:none}"
    ".lakeshore-cell :is(.widget-html,.jupyter-widget-html){margin:0}"
    ".lakeshore-cell :is(.widget-html-content,.jupyter-widget-html-content){line-height:1.5;width:100%}"
)


class _Status(ipywidgets.HTML):  # type: ignore[misc]  # ipywidgets has no types
    """HTML that reports when a page asks for its state, which only a newly opened page does."""

    on_request: Callable[[], None] | None = None

    def get_state(self, key: Any = None, drop_defaults: bool = False) -> Any:
        if key is None and self.on_request is not None:
            self.on_request()
        return super().get_state(key, drop_defaults)


class CellView(ipywidgets.VBox):  # type: ignore[misc]  # ipywidgets has no types
    """A view that is empty until `show_status` is called. From then on, it hides the outputs below it.

    Parameters
    ----------
    on_request : callable
        Called when a page is opened, before that page gets the view's content.
    """

    def __init__(self, on_request: Callable[[], None]) -> None:
        # A page gets the states in the order in which the widgets were created.
        self._status = _Status()
        self._output = ipywidgets.Output()
        self._script = ipywidgets.Output(layout={"display": "none"})
        super().__init__([self._status, self._output, self._script])
        self._status.on_request = on_request

    def show_status(self, html: str) -> None:
        """Replace the HTML above the outputs."""
        self._status.value = f"<style>{_CSS}</style>{html}"
        self.add_class("lakeshore-cell")

    def show_outputs(self, outputs: list[dict[str, Any]]) -> None:
        """Replace the outputs, which have the format of a notebook."""
        self._output.outputs = tuple(outputs)

    def run_script(self, script: str) -> None:
        """Run a script once in each page. One within the status would not run."""
        data = {"text/html": f"<script>{script}</script>"}
        self._script.outputs = ({"output_type": "display_data", "data": data, "metadata": {}},)

    def on_removed(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever a page reports that it has stopped displaying the view."""

        def on_change(change: Any) -> None:
            if change.new < change.old:
                callback()

        self._view_count = 1  # pages only count their views once this is a number
        self.observe(on_change, "_view_count")

    def close(self) -> None:
        """Close the view and its parts."""
        close_parts(self)
        super().close()
