"""The base class of the views: content with a row of buttons below it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ipywidgets

from lakeshore_widgets import notice
from lakeshore_widgets.button import ImmediateButton

_CSS = (
    ".lakeshore-view{border:1px solid rgba(128,128,128,.28);border-radius:6px;padding:8px 12px;"
    "color:var(--lk-fg);background:var(--lk-bg)}"
    # In every theme, VS Code gives widgets black text and puts them in a white box.
    ".lakeshore-view :is(.jupyter-widgets,.widget-label,.jupyter-widget-label){color:inherit!important}"
    ".cell-output-ipywidget-background:has(>.lakeshore-view,>*>.lakeshore-view){background:none!important}"
    ".lakeshore-view :is(.widget-html-content,.jupyter-widget-html-content){line-height:1.5;width:100%}"
    # As wide as the record that replaces it.
    ".jp-OutputArea-output .lakeshore-view{margin-right:20px!important}"
    ".lakeshore-ended:has(.lk-record){border:0;padding:0}"
    ".lakeshore-ended:not(.lakeshore-again):not(.lakeshore-kept) .lakeshore-buttons,"
    ".lakeshore-ended .lakeshore-buttons button:not(.lakeshore-requeue):not(.lakeshore-load),"
    ".lakeshore-ended:not(.lakeshore-again) button.lakeshore-requeue,"
    ".lakeshore-view:not(.lakeshore-kept) button.lakeshore-load{display:none}"
    # After a kernel restart, hide the broken-link icons and the dead buttons, and show the record.
    ".lakeshore-view.jupyter-widgets-disconnected::before,"
    ".lakeshore-view .jupyter-widgets-disconnected::before,"
    ".lakeshore-buttons.jupyter-widgets-disconnected{display:none!important}"
    ":is(.lakeshore-buttons,.lakeshore-pages) button{height:24px;line-height:22px;font-size:12px;"
    "padding:0 10px;color:inherit;background:transparent;box-shadow:none;"
    "border:1px solid rgba(128,128,128,.4);border-radius:4px}"
    ":is(.lakeshore-buttons,.lakeshore-pages) button:hover:enabled{border-color:currentColor}"
    ".lakeshore-waiting:not(.lakeshore-ended)::after{font-size:12px;opacity:.72;margin-top:4px;"
    "content:'A click takes effect when the running cell has finished.'}"
    ".lakeshore-notice .jp-OutputArea-output{padding:0;font-size:12px}"
    ".lakeshore-view button:focus-visible{outline:2px solid #3b74d8;outline-offset:1px}"
)


def html_part(widget: str, doc: str) -> Any:
    """Return a property for the content of the HTML widget that a view has in the attribute `widget`."""

    def put(view: View, html: str) -> None:
        getattr(view, widget).value = html

    return property(lambda view: getattr(view, widget).value, put, doc=doc)


def classes(*names: str) -> dict[str, tuple[str, ...]]:
    """Return the keyword that gives a new widget its CSS classes. `add_class` would cost another message."""
    return {"_dom_classes": names}


class View(ipywidgets.VBox):  # type: ignore[misc]  # ipywidgets has no types
    """Content with a row of buttons below it.

    Parameters
    ----------
    content : sequence of Widget
        The widgets to show above the buttons.
    css : str
        A stylesheet, sent once. It sets the colours ``--lk-fg`` and ``--lk-bg`` for ``.lakeshore-view``.
    labels : mapping
        Maps the name of each button to its label and tooltip.
    """

    children: tuple[Any, ...]

    def __init__(self, content: Sequence[Any], *, css: str, labels: Mapping[str, tuple[str, str]]) -> None:
        layout = ipywidgets.Layout
        style_sheet = ipywidgets.HTML(f"<style>{_CSS}{css}</style>", layout=layout(display="none"))
        shared, style = layout(width="auto", margin="0 6px 0 0"), ipywidgets.ButtonStyle()
        self._labels = dict(labels)
        self._buttons: dict[str, Any] = {}
        for gesture, (label, hint) in labels.items():
            # Loading changes the notebook's variables, so it must wait for the running cell.
            kind = ipywidgets.Button if gesture == "load" else ImmediateButton
            self._buttons[gesture] = kind(
                description=label, tooltip=hint, layout=shared, style=style, **classes(f"lakeshore-{gesture}")
            )
        wrapped = layout(margin="6px 0 0", flex_flow="row wrap")
        row = ipywidgets.HBox(list(self._buttons.values()), layout=wrapped, **classes("lakeshore-buttons"))
        margins = layout(margin="2px 0")
        super().__init__([style_sheet, *content, row], layout=margins, **classes("lakeshore-view"))
        self._notice: Any = None
        self._report: ipywidgets.HTML | None = None

    def on_gesture(self, callback: Callable[[str], Any]) -> None:
        """Call ``callback(gesture)`` on each click, in the thread that receives the widget message."""
        for gesture, button in self._buttons.items():
            button.on_click(lambda _, gesture=gesture: callback(gesture))

    def label(self, gesture: str, text: str, *, enabled: bool = True) -> None:
        """Change a button's label, or disable the button. ``""`` restores the default label."""
        button, text = self._buttons[gesture], text or self._labels[gesture][0]
        button.description = text
        button.disabled = not enabled

    def show_waiting(self, *, clicks_wait: bool) -> None:
        """Show or hide the note that the buttons cannot act until the running cell has finished."""
        if clicks_wait:
            self.add_class("lakeshore-waiting")
        else:
            self.remove_class("lakeshore-waiting")

    def notify(self, text: str, *, refused: str) -> None:
        """Show a browser notification. If `text` is empty, only ask for permission to show notifications.

        Parameters
        ----------
        refused : str
            The text to display in the view if notifications are blocked.
        """
        if self._notice is None:
            self._notice = ipywidgets.Output()
            self._notice.add_class("lakeshore-notice")
            self.children = (*self.children, self._notice)
        data = {"application/javascript": notice.script(text, id=self.model_id, refused=refused)}
        self._notice.outputs = ({"output_type": "display_data", "data": data, "metadata": {}},)

    def report(self, html: str) -> None:
        """Show the outcome of a click below the buttons. `html` must be safe, since it is not escaped."""
        if self._report is None:
            self._report = ipywidgets.HTML(layout=ipywidgets.Layout(margin="4px 0 0"))
            self.children = (*self.children, self._report)
        self._report.value = html

    def retire(self) -> None:
        """Remove the buttons, and show the whole content."""
        if self._notice is not None:
            self._notice.outputs = ()
        self.add_class("lakeshore-ended")

    def offer_again(self) -> None:
        """Show the whole content, and keep only the "Run again" button."""
        self.add_class("lakeshore-again")
        self.retire()

    def resume(self) -> None:
        """Undo `retire`, `offer_again` and `report`."""
        if self._report is not None:
            self._report.value = ""
        self.remove_class("lakeshore-again")
        self.remove_class("lakeshore-ended")

    def close(self) -> None:
        """Close the view and its parts, including their layouts and styles, which ipywidgets leaves open."""
        close_parts(self)
        super().close()


def close_parts(widget: Any) -> None:
    """Close the children, layout and style of a widget, but not the widget itself."""
    for child in getattr(widget, "children", ()):
        close_parts(child)
        child.close()
    for name in ("layout", "style"):
        model = getattr(widget, name, None)
        if model is not None:
            model.close()
