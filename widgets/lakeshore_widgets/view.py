"""What the views have in common: a content, and a row of buttons below it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ipywidgets

from lakeshore_widgets import notice

_CSS = (
    ".lakeshore-view{border:1px solid rgba(128,128,128,.28);border-radius:6px;padding:8px 12px;"
    "color:var(--jp-content-font-color1,var(--vscode-foreground,CanvasText))}"
    ".lakeshore-view :is(.widget-html-content,.jupyter-widget-html-content){line-height:1.5;width:100%}"
    # As wide as the record that replaces it.
    ".jp-OutputArea-output .lakeshore-view{margin-right:20px!important}"
    ".lakeshore-ended:has(.lk-record){border:0;padding:0}"
    ".lakeshore-ended:not(.lakeshore-again):not(.lakeshore-kept) .lakeshore-buttons,"
    ".lakeshore-ended .lakeshore-buttons button:not(.lakeshore-requeue):not(.lakeshore-load),"
    ".lakeshore-ended:not(.lakeshore-again) button.lakeshore-requeue,"
    ".lakeshore-view:not(.lakeshore-kept) button.lakeshore-load{display:none}"
    # After a kernel restart nothing answers: no icons of broken links, no buttons, and the record instead.
    ".lakeshore-view.jupyter-widgets-disconnected::before,"
    ".lakeshore-view .jupyter-widgets-disconnected::before,"
    ".lakeshore-buttons.jupyter-widgets-disconnected{display:none!important}"
    ":is(.lakeshore-buttons,.lakeshore-pages) button{height:24px;line-height:22px;font-size:12px;"
    "padding:0 10px;color:inherit;background:transparent;box-shadow:none;"
    "border:1px solid rgba(128,128,128,.4);border-radius:4px}"
    ":is(.lakeshore-buttons,.lakeshore-pages) button:hover:enabled{border-color:currentColor}"
    ".lakeshore-notice .jp-OutputArea-output{padding:0;font-size:12px}"
    ".lakeshore-view button:focus-visible{outline:2px solid #3b74d8;outline-offset:1px}"
)


class View(ipywidgets.VBox):  # type: ignore[misc]  # ipywidgets has no types
    """A content and its buttons.

    Parameters
    ----------
    content : sequence of Widget
        What is shown above the buttons.
    css : str
        A stylesheet, sent once.
    labels : mapping
        For each button its name, text and tooltip.
    """

    children: tuple[Any, ...]

    def __init__(self, content: Sequence[Any], *, css: str, labels: Mapping[str, tuple[str, str]]) -> None:
        layout = ipywidgets.Layout
        style_sheet = ipywidgets.HTML(f"<style>{_CSS}{css}</style>", layout=layout(display="none"))
        shared, style = layout(width="auto", margin="0 6px 0 0"), ipywidgets.ButtonStyle()
        self._labels = dict(labels)
        self._buttons = {
            gesture: ipywidgets.Button(description=label, tooltip=hint, layout=shared, style=style)
            for gesture, (label, hint) in labels.items()
        }
        for gesture, button in self._buttons.items():
            button.add_class(f"lakeshore-{gesture}")
        wrapped = layout(margin="6px 0 0", flex_flow="row wrap")
        row = ipywidgets.HBox(list(self._buttons.values()), layout=wrapped)
        row.add_class("lakeshore-buttons")
        super().__init__([style_sheet, *content, row], layout=layout(margin="2px 0"))
        self.add_class("lakeshore-view")
        self._notice: Any = None

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` at each click, in the thread that gets the message."""
        for gesture, button in self._buttons.items():
            button.on_click(lambda _, gesture=gesture: callback(gesture))

    def label(self, gesture: str, text: str, *, enabled: bool = True) -> None:
        """Change a button's text, ``""`` for its own, or switch it off."""
        button, text = self._buttons[gesture], text or self._labels[gesture][0]
        button.description = text
        button.disabled = not enabled

    def notify(self, text: str, *, refused: str) -> None:
        """Show a notice of the browser, or with an empty text only ask the user to allow notices.

        Parameters
        ----------
        refused : str
            What the view says where the page may show no notice.
        """
        if self._notice is None:
            self._notice = ipywidgets.Output()
            self._notice.add_class("lakeshore-notice")
            self.children = (*self.children, self._notice)
        data = {"application/javascript": notice.script(text, id=self.model_id, refused=refused)}
        self._notice.outputs = ({"output_type": "display_data", "data": data, "metadata": {}},)

    def retire(self) -> None:
        """Remove the buttons, and show the whole content."""
        if self._notice is not None:
            self._notice.outputs = ()
        self.add_class("lakeshore-ended")

    def offer_again(self) -> None:
        """Show the whole content, and keep the button "Run again"."""
        self.add_class("lakeshore-again")
        self.retire()

    def resume(self) -> None:
        """Be as before `retire` or `offer_again`."""
        self.remove_class("lakeshore-again")
        self.remove_class("lakeshore-ended")

    def close(self) -> None:
        """Close the view, its parts, and the layout and style of each, which ipywidgets leaves open."""
        _close_parts(self)
        super().close()


def _close_parts(widget: Any) -> None:
    for child in getattr(widget, "children", ()):
        _close_parts(child)
        child.close()
    for name in ("layout", "style"):
        model = getattr(widget, name, None)
        if model is not None:
            model.close()
