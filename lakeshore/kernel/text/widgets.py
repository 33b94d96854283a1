"""`Widgets`: follow the state of progress bars and labels, whose displays only have their first text.

https://github.com/jupyter-widgets/ipywidgets/blob/main/packages/schema/messages.md
"""

from __future__ import annotations

import re
from typing import Any, Final

from lakeshore.kernel.messages import Message
from lakeshore.kernel.text.markup import text_of_html

_VIEW: Final = "application/vnd.jupyter.widget-view+json"
_BARS: Final = ("FloatProgressModel", "IntProgressModel")
_LABELS: Final = ("HTMLModel", "HTMLMathModel", "LabelModel")
_COUNTER: Final = re.compile(r"\s*\d\S*\s\[\d+:\d\d.*\]")
"""The label of a bar, such as ``3/30 [00:01<00:09, 3.00it/s]``."""


def widget_of(content: dict[str, Any]) -> str | None:
    """Return the id of the widget in a display. The panel of a job keeps its own text up to date."""
    data = content.get("data", {})
    display_id = (content.get("transient") or {}).get("display_id") or ""
    if _VIEW not in data or "text/html" in data or str(display_id).startswith("lakeshore-"):
        return None
    return str(data[_VIEW].get("model_id"))


class Widgets:
    """The widgets that some messages have opened, by their ids."""

    def __init__(self) -> None:
        self._states: dict[str, dict[str, Any]] = {}
        self._parents: dict[str, str] = {}
        self._closed: set[str] = set()
        self.counters: set[str] = set()
        """The labels of bars that were opened before the first message."""

    def note(self, message: Message) -> str | None:
        """Take note of any message, and return the id of the widget that it has changed."""
        if message.kind not in ("comm_open", "comm_msg", "comm_close"):
            return None
        content = message.content
        id: str = content["comm_id"]
        state = message.widget_update()
        if content.get("target_name") == "jupyter.widget":
            state = content["data"].get("state", {})
            self._states[id] = {}
        elif id not in self._states and _COUNTER.fullmatch(str(state.get("value"))):
            self._states[id] = {"_model_name": "HTMLModel"}
            self.counters.add(id)
        if id not in self._states:
            return None
        self._states[id].update(state)
        self._parents.update(dict.fromkeys(_children(state), id))
        if message.kind == "comm_close":
            self._closed.add(id)
        return id

    def around(self, id: str) -> list[str]:
        """Return a widget and the boxes that contain it, from the inside."""
        ids = [id]
        while (parent := self._parents.get(ids[-1])) and parent not in ids:
            ids.append(parent)
        return ids

    def _leaves(self, id: str) -> list[dict[str, Any]]:
        state = self._states.get(id, {})
        if "children" not in state:
            return [state]
        return [leaf for child in _children(state) for leaf in self._leaves(child)]

    def _bars(self, id: str) -> list[dict[str, Any]]:
        return [leaf for leaf in self._leaves(id) if leaf.get("_model_name") in _BARS]

    def has_bar(self, id: str) -> bool:
        """Return whether a widget shows progress."""
        return id in self.counters or bool(self._bars(id))

    def has_text(self, id: str) -> bool:
        """Return whether `text` can stand for a widget. Controls are better described by their `repr`."""
        return self.has_bar(id) or all(leaf.get("_model_name") in _LABELS for leaf in self._leaves(id))

    def has_ended(self, id: str) -> bool:
        """Return whether a widget is closed, or all of its bars are full and marked as a success."""
        ends = [bar.get("bar_style") == "success" and bar["value"] == bar["max"] for bar in self._bars(id)]
        return id in self._closed or (bool(ends) and all(ends))

    def text(self, id: str) -> str:
        """Return what the bars and labels in a widget show now."""
        state = {} if id in self._closed else self._states.get(id, {})
        model = state.get("_model_name")
        description = state.get("description", "")
        if model in _BARS:
            return f"{description} {state['value']:.10g}/{state['max']:.10g}".strip()
        if model in _LABELS:
            value = state["value"] if model == "LabelModel" else text_of_html(state["value"])
            return f"{description} {value}".strip()
        texts = {child: self.text(child) for child in _children(state)}
        if any(map(_COUNTER.fullmatch, texts.values())):  # the bar beside it would repeat the numbers
            texts = {child: text for child, text in texts.items() if not self._is_bar(child)}
        separator = " " if model == "HBoxModel" else "\n"
        return separator.join(filter(None, texts.values()))

    def _is_bar(self, id: str) -> bool:
        return self._states.get(id, {}).get("_model_name") in _BARS


def _children(state: dict[str, Any]) -> list[str]:
    children = state.get("children")  # a library's own widget may have anything under this name
    return [str(each).removeprefix("IPY_MODEL_") for each in children] if isinstance(children, list) else []
