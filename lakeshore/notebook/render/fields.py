"""Render flat dicts as a table."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Any

from lakeshore.charts.numbers import column_texts

COLUMNS_SHOWN = 10
LEFT = " align=left style=text-align:left"
"""Left-aligns a cell. JupyterLab's stylesheet overrides the attribute, and GitHub removes the style."""


def fields_table(rows: Sequence[Sequence[tuple[str, Any]]]) -> str:
    """Return rows of (key, value) pairs as a table with one column for each key and aligned decimals."""
    values = [dict(row) for row in rows]
    # The number of steps belongs to the progress bar. A `total` that changes, or stands alone, is data.
    hides_total = len(values) > 1 and all(
        "step" in row and row.get("total") == values[0].get("total") for row in values
    )
    keys = list(dict.fromkeys(key for row in values for key in row if not (hides_total and key == "total")))
    n_hidden = len(keys) - COLUMNS_SHOWN
    keys = keys[:COLUMNS_SHOWN]
    columns = [column_texts([row.get(key) for row in values]) for key in keys]
    sides = ["" if numeric else LEFT for _, numeric in columns]
    head = "".join(f"<th{side}>{escape(key)}" for key, side in zip(keys, sides, strict=True))
    body = "".join(
        "<tr>" + "".join(f"<td{side}>{escape(cell)}" for side, cell in zip(sides, cells, strict=True))
        for cells in zip(*(cells for cells, _ in columns), strict=True)
    )
    more = f"<div>+{n_hidden} more keys</div>" if n_hidden > 0 else ""
    table = f'<table><thead align="right"><tr>{head}<tbody align="right">{body}</table>'
    return f'<div class="lk-scroll" tabindex="0">{table}{more}</div>'
