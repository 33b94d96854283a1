"""`WidgetLog`: choose the states of widgets that a log gets, which cannot replace what it has printed."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.cli.output import log_text
from lakeshore.kernel.messages import Message
from lakeshore.kernel.text.widgets import Widgets

_DRAWN_BAR: Final = re.compile(r"[━█╸╺]{5} +\d")


class WidgetLog:
    """A bar is printed once it, its cell or the command ends. A label is also printed when displayed."""

    def __init__(self) -> None:
        self._widgets = Widgets()
        self._printed: dict[str, str] = {}  # for each displayed widget
        self._changed: dict[str, None] = {}  # since then, in the order of their displays
        self._capturing: str | None = None

    def redrawn_in(self, message: Message) -> str | None:
        """If a display is one frame of a bar that is drawn as text, return its Output widget."""
        is_frame = self._capturing is not None and message.kind == "display_data"
        text = message.content["data"].get("text/plain", "") if is_frame else ""
        return self._capturing if _DRAWN_BAR.search(log_text(text, colours=False)) else None

    def display(self, id: str) -> str | None:
        """Return the text to print for a new display, or None for a widget that is not followed."""
        if not self._widgets.has_text(id):
            return None
        self._printed[id] = ""
        self._changed[id] = None
        is_running = self._widgets.has_bar(id) and not self._widgets.has_ended(id)
        return "" if is_running else self._take(id)

    def text(self, id: str) -> str:
        """Return the present text of a widget."""
        return self._widgets.text(id)

    def note(self, message: Message, *, is_old: bool = False) -> list[str]:
        """Return the bars that a message has ended. An earlier command has got a message that `is_old`."""
        id = self._widgets.note(message)
        if id is None:
            return []
        if "msg_id" in (state := message.widget_update()):
            self._capturing = id if state["msg_id"] else None
        *inner, outer = self._widgets.around(id)
        if (is_old or id in self._widgets.counters) and self._widgets.has_bar(outer):
            self._printed.setdefault(outer, "")  # its display is not sent again
        displayed = [each for each in (*inner, outer) if each in self._printed]
        self._changed.update(dict.fromkeys(displayed))
        return [text for each in displayed if self._widgets.has_ended(each) and (text := self._take(each))]

    def running(self) -> str:
        """Return one line with the bars that have not been printed."""
        bars = [id for id in self._changed if self._widgets.has_bar(id) and not self._is_nested(id)]
        return " | ".join(line for id in bars for line in self.text(id).splitlines())

    def rest(self) -> list[str]:
        """Return the texts that have changed since they were printed."""
        return list(filter(None, map(self._take, list(self._changed))))

    def _is_nested(self, id: str) -> bool:
        return any(box in self._printed for box in self._widgets.around(id)[1:])

    def _take(self, id: str) -> str:
        del self._changed[id]
        text = self.text(id)
        is_new = text != self._printed[id] and not self._is_nested(id)
        self._printed[id] = text
        return text if is_new else ""
