"""Tell a table's header from its first row of data.

A repeated header is easy to see, and a lost row is not. A line is therefore data unless there is evidence
that it names the columns: numbers below it, the usual names of columns, or the way in which it was written.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from typing import Final

_DELIMITERS: Final = "\t;,|"
"""In order of precedence, since a table with semicolons may have decimal commas."""
_QUOTED: Final = re.compile(r'"[^"]*"')
_NUMBER: Final = re.compile(r"(?:tensor|np\.\w+)?[-+.$(\[]*\d[-+\d.,:/ eETZ%()\[\]]*")
"""Also matches dates, times and lists of numbers, but not names such as ``3d_iou``."""
_LOOSE_DIGIT: Final = re.compile(r"(?<![\w@])\d")
_BOOLEANS: Final = frozenset({"true", "false"})
_LITERALS: Final = _BOOLEANS | {"nan", "inf", "-inf", "none", "null", "na", "n/a", "<na>", "-", "?"}
"""These are usually values, but ``true`` may also be the column beside ``predicted``."""
_COLUMN_NAME: Final = re.compile(
    r"(?:.*[ _])?(?:acc|accuracy|answer|category|class|count|dataset|date|description|epoch|file|filename|id"
    r"|input|key|label|loss|lr|message|method|metric|model|name|optimizer|output|path|prediction|prompt"
    r"|question|response|result|score|seed|split|status|step|target|text|time|type|url|value|word)",
    re.IGNORECASE,
)


def is_header(
    line: str, own: Sequence[str], others: Sequence[str], *, is_table: bool, is_conditional: bool
) -> bool:
    """Return whether the line with which two files begin is a header.

    Parameters
    ----------
    own, others : sequence of str
        The following lines of the job's file, and those of the shared file.
    is_table : bool
        Whether the file's suffix is that of a table.
    is_conditional : bool
        Whether the job may have written the line only because it found no file.
    """
    if not (is_table or is_conditional) or line.lstrip().startswith(("{", "[")):
        return False
    later = [each for each in (*own, *others) if each.strip() and each != line]
    delimiter = _delimiter_of(line, later)
    names = _fields(line, delimiter)
    rows = [_fields(each, delimiter) for each in later]
    if not is_table:  # a line of a log may be followed by anything
        rows = [row for row in rows if len(row) == len(names)]
    if _has_default_names(names, [_fields(each, delimiter) for each in own[:1]]):
        return True
    if not any(names) or any(map(_NUMBER.fullmatch, names)):
        return False
    pairs = [(name, value) for row in rows for name, value in zip(names, row, strict=False) if name]
    is_above_values = any(_is_value(value) and name.lower() not in _LITERALS for name, value in pairs)
    n_usual = sum(_COLUMN_NAME.fullmatch(name) is not None for name in names)
    is_likely = is_conditional or 2 * n_usual >= len(names)
    if any(name == value for name, value in pairs):  # values recur in their column, and names rarely do
        return is_above_values and is_likely
    if is_above_values:
        return True
    if not is_table or _LOOSE_DIGIT.search(line) or any(name.lower() in _LITERALS for name in names):
        return False
    return is_likely if own else n_usual == len(names)


def may_be_header(line: str) -> bool:
    """Return whether a later row of numbers would make a line a header."""
    zeros = _delimiter_of(line, []).join("0" * len(line))
    return is_header(line, [zeros], [], is_table=True, is_conditional=False)


def _delimiter_of(line: str, later: Sequence[str]) -> str:
    unquoted = _QUOTED.sub("", line)
    if found := next((each for each in _DELIMITERS if each in unquoted), None):
        return found
    return " " if not later or " " in later[0].strip() else ","


def _fields(line: str, delimiter: str) -> list[str]:
    try:
        fields = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    except csv.Error:  # it is binary data, or a field exceeds the limit of `csv`
        return []
    return [field.strip() for field in fields]


def _has_default_names(names: list[str], first_rows: list[list[str]]) -> bool:
    """Return whether pandas has numbered both the columns and the rows, as in ``,0,1`` above ``0,5,7``."""
    is_numbered = len(names) > 1 and names == ["", *map(str, range(len(names) - 1))]
    return is_numbered and any(row[:1] == ["0"] for row in first_rows)


def _is_value(field: str) -> bool:
    return _NUMBER.fullmatch(field) is not None or field.lower() in _BOOLEANS
