"""Return types of the line magics: lists, dicts, strings and numbers that display well in a notebook."""

from __future__ import annotations

import html
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from lakeshore.base.short_ids import shorten_ids

NO_MATH: Final = "mathjax_ignore tex2jax_ignore"
"""The CSS classes that stop a front end from typesetting the text between dollar signs as mathematics."""


def plain(value: Any) -> str:
    """Convert a value to a string. None becomes an empty string."""
    return "" if value is None else str(value)


class Table(list[dict[str, Any]]):
    """A list of rows that is displayed as a table.

    Parameters
    ----------
    rows : iterable of dict
        The rows. They may have keys that are not displayed.
    columns : iterable of str
        The keys to display.
    empty : str
        The text to display if there are no rows.
    shown : sequence of mapping, optional
        For each row, the values to display in place of the row's own.
    """

    def __init__(
        self,
        rows: Iterable[Mapping[str, Any]],
        columns: Iterable[str],
        *,
        empty: str = "none",
        shown: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        super().__init__(dict(row) for row in rows)
        self._columns = list(columns)
        self._empty = empty
        # Keyed by identity, because the user may sort this list or remove rows. Holding a row keeps its
        # identity from being reused.
        self._shown = {id(row): (row, cells) for row, cells in zip(self, shown, strict=False)}

    def __reduce__(self) -> tuple[type, tuple[list[dict[str, Any]]]]:
        """Pickle as a plain list, so that a job can receive the table."""
        return list, (list(self),)

    def cells(self) -> list[list[str]]:
        """Return the text of all cells, starting with the row of headings."""
        heads = [name.replace("_", " ") for name in self._columns]
        rows = (self._shown.get(id(row), (row, row))[1] for row in self)
        return [heads, *([plain(row.get(name)) for name in self._columns] for row in rows)]

    def __repr__(self) -> str:
        if not self:
            return self._empty
        cells = self.cells()
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        return "\n".join(
            "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
            for row in cells
        )

    def _repr_html_(self) -> str:
        if not self:
            return f'<p class="{NO_MATH}">{html.escape(self._empty)}</p>'
        heads, *rows = self.cells()
        return _html_table(rows, heads)


class Record(dict[str, Any]):
    """A dict that is displayed as a two-column table. If `shown` is set, it is displayed instead."""

    shown: Mapping[str, Any] | None = None

    def __repr__(self) -> str:
        rows = self if self.shown is None else self.shown
        width = max((len(name) for name in rows), default=0)
        indent = "\n" + " " * (width + 2)
        return "\n".join(
            f"{name.ljust(width)}  {plain(value).replace(chr(10), indent)}" for name, value in rows.items()
        )

    def _repr_html_(self) -> str:
        return _html_table((self if self.shown is None else self.shown).items())


class Text(str):
    """A string that is displayed without quotes or escapes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        printer.text(str(self))  # IPython would drop the trailing newline of a `repr`


class Count(int):
    """An integer that is displayed as a sentence."""

    _sentence: str

    def __new__(cls, number: int, sentence: str) -> Count:  # noqa: D102 - as the class
        count = super().__new__(cls, number)
        count._sentence = sentence
        return count

    def __reduce__(self) -> tuple[type, tuple[int]]:
        """Pickle as a plain integer, so that a job can receive the value."""
        return int, (int(self),)

    def __repr__(self) -> str:
        return self._sentence


def _html_table(rows: Iterable[Sequence[Any]], heads: Sequence[str] = ()) -> str:
    def cell(value: Any) -> str:
        text = value._repr_html_() if isinstance(value, Table) else html.escape(plain(value))
        return f'<td style="text-align:left;vertical-align:top;white-space:pre-wrap">{text}</td>'

    head = "".join(f"<th>{html.escape(name)}</th>" for name in heads)
    head = f'<thead><tr style="text-align:left">{head}</tr></thead>' if head else ""
    body = "".join(f"<tr>{''.join(map(cell, row))}</tr>" for row in rows)
    return f'<table class="lakeshore-table {NO_MATH}">{head}<tbody>{body}</tbody></table>'


def say(lines: Iterable[str]) -> None:
    """Print each line as a message from lakeshore."""
    for line in lines:
        sys.stdout.write(f"lakeshore: {shorten_ids(line)}\n")
