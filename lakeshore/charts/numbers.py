"""Format numbers as text, alone and in columns with aligned decimals."""

from __future__ import annotations

import math
import re
from numbers import Integral
from typing import Any, Final

from lakeshore.base.text import one_line
from lakeshore.metrics.numbers import as_float, is_number
from lakeshore.wire.envelope import short_text

CELL_TEXT: Final = 40
"""Maximum length of a table cell."""
_DECIMAL: Final = re.compile(r"(?<![^(\[ =-])\d+\.\d+(e[+-]\d+)?(?=[,)\]}])")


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


def cell_text(value: Any) -> str:
    """Return an argument or a result as text of at most `CELL_TEXT` characters, with rounded numbers."""
    if value is None:
        return ""
    if isinstance(value, float):  # such as NumPy's float64, whose repr names its type
        return f"{float(value):.4g}" if abs(value) < 1e4 else number(float(value))
    text = one_line(short_text(value))
    if len(text) <= CELL_TEXT:
        return text
    if text.endswith((")", "]", "}")):
        text = _DECIMAL.sub(lambda match: f"{float(match[0]):.4g}", text)
    if len(text) <= CELL_TEXT:
        return text
    if text.startswith(("(", "[", "{")) and (end := text.rfind(", ", 0, CELL_TEXT - 2)) > 0:
        return f"{text[:end]}, \u2026{text[-1]}"  # whole items only, since a part of a number is misleading
    # In long strings such as paths, both ends are more informative than the middle.
    return f"{text[: CELL_TEXT // 2]}\u2026{text[1 - CELL_TEXT // 2 :]}"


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
