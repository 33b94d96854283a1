"""Format numbers as text, as sparklines, and in tables with aligned decimals."""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from numbers import Integral
from typing import Any
from urllib.parse import quote

from lakeshore.metrics.numbers import as_float, is_number

COLUMNS_SHOWN = 10
LEFT = " align=left style=text-align:left"
"""Left-aligns a cell. JupyterLab's stylesheet overrides the attribute, and GitHub removes the style."""


def number(value: Any) -> str:
    """Return a number with about four significant digits, or an integer in full up to 20 digits."""
    x = as_float(value)
    if isinstance(value, Integral):
        integer = int(value)
        if abs(integer) < 10**20:
            return str(integer)
        return f"{x:.4e}" if math.isfinite(x) else f"an int of {integer.bit_length():,} bits"
    if not math.isfinite(x):
        return "nan" if math.isnan(x) else ("inf" if x > 0 else "\u2212inf")
    if x == 0:
        return "0"
    if not 1e-4 <= abs(x) < 1e7:
        return f"{x:.3e}"
    decimals = max(1, 3 - math.floor(math.log10(abs(x))))
    return f"{x:.{decimals}f}".rstrip("0").rstrip(".")


def sparkline(points: Sequence[float]) -> str:
    """Return the points as a small SVG ``<img>``, or an empty string if fewer than two are finite."""
    finite = [point for point in points if math.isfinite(point)]
    if len(finite) < 2:
        return ""
    finite = [finite[i * (len(finite) - 1) // 31] for i in range(32)] if len(finite) > 32 else finite
    low, high = min(finite), max(finite)
    scale = (high - low) if math.isfinite(high - low) else 0.0
    step = 60 / (len(finite) - 1)
    path = " ".join(
        f"{2 + i * step:.0f},{13 - (11 * ((point - low) / scale) if scale else 5.5):.0f}"
        for i, point in enumerate(finite)
    )
    svg = (
        "<svg xmlns='http://www.w3.org/2000/svg' width='64' height='15' viewBox='0 0 64 15'>"
        f"<polyline points='{path}' fill='none' stroke='#3b74d8' stroke-width='1.3'/></svg>"
    )
    # The SVG repeats the size, since a viewer may strip the attributes and then stretch the image.
    size = 'width="64" height="15" style="vertical-align:middle"'
    return f'<img alt="" {size} src="data:image/svg+xml,{quote(svg, safe=" =:/,.-")}">'


def fields_table(rows: Sequence[Sequence[tuple[str, Any]]]) -> str:
    """Return rows of (key, value) pairs as a table with one column for each key and aligned decimals."""
    keys = list(dict.fromkeys(key for row in rows for key, _ in row))
    n_hidden = len(keys) - COLUMNS_SHOWN
    keys = keys[:COLUMNS_SHOWN]
    values = [dict(row) for row in rows]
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


def column_texts(values: list[Any]) -> tuple[list[str], bool]:
    """Return the values of a column as text, and whether they are all numbers.

    All numbers get the same number of decimals, unless that changes a number by more than 0.5%. For example,
    a loss of 0.0046 must not be shown as 0 next to a loss of 3e6.
    """
    numeric = all(value is None or is_number(value) for value in values)
    numbers = [value for value in values if is_number(value)]
    floats = [as_float(n) for n in numbers if isinstance(n, float) or not as_float(n).is_integer()]
    finite = [abs(x) for x in floats if math.isfinite(x)]
    decimals: int | None = None
    if numeric and finite and 1e-3 <= max(finite) < 1e7:
        texts = [number(x) for x in finite]
        needed = max((len(text.partition(".")[2]) for text in texts if "e" not in text), default=6)
        decimals = min(needed, max(0, 3 - math.floor(math.log10(max(finite)))))

    def cell(value: Any) -> str:
        if value is None:
            return ""
        if not is_number(value):
            return str(value)
        x = as_float(value)
        if decimals is None or isinstance(value, int) or not math.isfinite(x):
            return number(value)
        aligned = f"{x:.{decimals}f}"
        return aligned if math.isclose(float(aligned), x, rel_tol=0.005) else number(value)

    return [cell(value) for value in values], numeric
