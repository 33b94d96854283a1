"""Turn a display and its HTML into the text that a browser would show."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from html.parser import HTMLParser
from typing import Any, Final

_INVISIBLE: Final = ("style", "script")
_BLOCK: Final = re.compile(r"p|div|br|hr|li|pre|caption|summary|d[td]|h\d")
_MOST_SPAN: Final = 1000
_OF_IPYTHON: Final = re.compile(r"|<IPython\.[\w.]+ object>")
_ADDRESS: Final = re.compile(r"<[\w.<>]+( object)? at 0x[0-9a-fA-F]+>")
_LAID_OUT: Final = re.compile(r"<(table|progress)\b", re.IGNORECASE)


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
