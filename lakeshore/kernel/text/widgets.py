"""Turn displays into text: their HTML, and the progress bars and labels of widgets.

https://github.com/jupyter-widgets/ipywidgets/blob/main/packages/schema/messages.md
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from html.parser import HTMLParser
from typing import Any, Final

from lakeshore.kernel.messages import Message

_VIEW: Final = "application/vnd.jupyter.widget-view+json"
_BARS: Final = ("FloatProgressModel", "IntProgressModel")
_LABELS: Final = ("HTMLModel", "HTMLMathModel", "LabelModel")
_COUNTER: Final = re.compile(r"\s*\d\S*\s\[\d+:\d\d.*\]")
"""The label of a bar, such as ``3/30 [00:01<00:09, 3.00it/s]``."""
_INVISIBLE: Final = ("style", "script")
_BLOCK: Final = re.compile(r"p|div|br|hr|li|pre|caption|summary|d[td]|h\d")
_MOST_SPAN: Final = 1000
_OF_IPYTHON: Final = re.compile(r"|<IPython\.[\w.]+ object>")
_ADDRESS: Final = re.compile(r"<[\w.<>]+( object)? at 0x[0-9a-fA-F]+>")
_LAID_OUT: Final = re.compile(r"<(table|progress)\b", re.IGNORECASE)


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


class _Table:
    """The texts of a table by row and column. A cell that spans several places is in the first of them."""

    def __init__(self) -> None:
        self.rows: dict[int, dict[int, str]] = defaultdict(dict)
        self.row = 0
        self.column: int | None = None  # of the open cell

    def start_cell(self, n_rows: int, n_columns: int) -> None:
        column = 0
        while column in self.rows[self.row]:
            column += 1
        for row in range(self.row, self.row + n_rows):
            self.rows[row].update(dict.fromkeys(range(column, column + n_columns), ""))
        self.column = column

    def lines(self) -> list[str]:
        rows = [{column: _collapsed(text) for column, text in row.items()} for row in self.rows.values()]
        columns = sorted({column for row in rows for column in row})
        widths = {column: max(len(row.get(column, "")) for row in rows) for column in columns}
        return ["  ".join(row.get(column, "").rjust(widths[column]) for column in columns) for row in rows]


class _Reader(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self._line = ""
        self._tables: list[_Table] = []
        self._is_visible = True
        self._is_preformatted = False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._at_tag(tag, is_start=True)
        if tag == "table":
            self._end_line()
            self._tables.append(_Table())
        elif tag == "tr" and self._tables:
            self._tables[-1].row += 1
            self._tables[-1].column = None
        elif tag in ("td", "th") and self._tables:
            values = dict(attrs)
            self._tables[-1].start_cell(_span(values.get("rowspan")), _span(values.get("colspan")))

    def handle_endtag(self, tag: str) -> None:
        self._at_tag(tag, is_start=False)
        if tag == "table" and self._tables:
            lines = self._tables.pop().lines()
            if self._tables:
                self.handle_data(" ".join(lines))
            else:
                self.lines += lines

    def _at_tag(self, tag: str, *, is_start: bool) -> None:
        if tag in _INVISIBLE:
            self._is_visible = not is_start
        elif _BLOCK.fullmatch(tag):
            self.handle_data(" ")  # a table's cell stays on one line
            self._end_line()
        if tag == "pre":
            self._is_preformatted = is_start

    def handle_data(self, data: str) -> None:
        if not self._is_visible:
            return
        table = self._tables[-1] if self._tables else None
        if table is not None and table.column is not None:
            table.rows[table.row][table.column] += data
        else:
            self._line += data

    def _end_line(self) -> None:
        self.lines.append(self._line if self._is_preformatted else _collapsed(self._line))
        self._line = ""

    def close(self) -> None:
        super().close()
        while self._tables:
            self.handle_endtag("table")
        self._end_line()


def _span(value: str | None) -> int:
    return min(max(1, int(value)), _MOST_SPAN) if value and value.isdecimal() else 1


def _collapsed(text: str) -> str:
    return " ".join(text.split())


def text_of_html(html: str) -> str:
    """Return the visible text of some HTML."""
    reader = _Reader()
    try:
        reader.feed(html)
        reader.close()
    except AssertionError:  # older versions of Python reject a malformed ``<![`` in this way
        return html
    return "\n".join(line.rstrip() for line in reader.lines if line.strip())


def text_of_bundle(data: dict[str, Any]) -> str:
    """Return the plain text of a MIME bundle, or another form if that text only names an object."""
    plain = str(data.get("text/plain", ""))
    is_address = _ADDRESS.fullmatch(plain)
    if not (is_address or _OF_IPYTHON.fullmatch(plain)):
        return plain
    html = str(data.get("text/html", ""))
    if html and (is_address or data.get("text/plain") == "" or _LAID_OUT.search(html)):
        return text_of_html(html) or plain
    if "application/json" in data:
        plain = json.dumps(data["application/json"], ensure_ascii=False)
    return next((str(data[kind]) for kind in data if re.match("text/(?!plain)", kind)), plain)
