"""The rule by which the rows that several jobs append become one file, for `run.write` and for sweeps.

A job that finds no file begins its own as if it were the first: with a byte order mark, comments or a header.
That *preamble* is left out if the shared file already has it. Every other byte is appended.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import itertools
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

TABLES: Final = (".csv", ".tsv")
"""The suffixes of the files that may have a header."""
ROWS: Final = (*TABLES, ".jsonl", ".ndjson")
"""The suffixes of the files in which each line is a record."""
LOGS: Final = (*ROWS, ".log", ".txt")
"""The suffixes of the files that grow line by line. Two other files may have the same start by chance."""
START_BYTES: Final = 1 << 20
"""How much of a file's start the rule reads."""
_MOST_LINES: Final = 200
_COMMENT: Final = "# "
_ENCODINGS: Final = {
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "latin-1",
    b"": "latin-1",
}
"""By byte order mark. Latin-1 finds the lines and numbers of UTF-8 too, and keeps the size of any bytes."""
_LINE: Final = re.compile(r'(?!\Z)(?:[^"\r\n]+|"[^"]*"|")*(?:\r*\n|\r|\Z)')
"""A line with its end. Line breaks within quotes belong to a field."""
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


class _Start(NamedTuple):
    """The start of a file: its byte order mark, if it has one, and the lines after that."""

    mark: bytes
    encoding: str
    lines: list[str]

    @classmethod
    def of(cls, data: bytes) -> _Start:
        mark = next(filter(data.startswith, _ENCODINGS))
        text = data[len(mark) : START_BYTES].decode(_ENCODINGS[mark], "replace")
        matches = itertools.islice(_LINE.finditer(text), _MOST_LINES)
        return cls(mark, _ENCODINGS[mark], [match[0] for match in matches])


def has_suffix(name: str, suffixes: tuple[str, ...]) -> bool:
    """Return whether a file's name has one of these suffixes, in any case."""
    return name.lower().endswith(suffixes)


def start_of(path: Path, n_bytes: int = START_BYTES) -> bytes:
    """Return the first bytes of a file, or none if the file is missing."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return file.read(n_bytes)
    return b""


def have_same_start(first: Path, second: Path, n_bytes: int) -> bool:
    """Return whether two files exist, and begin with the same `n_bytes`."""
    with contextlib.suppress(FileNotFoundError), first.open("rb") as one, second.open("rb") as other:
        sizes = (min(START_BYTES, n_bytes - start) for start in range(0, n_bytes, START_BYTES))
        return all(one.read(size) == other.read(size) for size in sizes)
    return False


def missing_in(path: Path, lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines that a file lacks, or has less often."""
    with path.open("rb") as file:
        unmatched = Counter(line.rstrip(b"\r\n") for line in file)
    for line in lines:
        text = line.rstrip(b"\r\n")
        if unmatched[text]:
            unmatched[text] -= 1
        else:
            yield line


def preamble_bytes(own: bytes, shared: Path, *, is_conditional: bool) -> int:
    """Return the size of the preamble of a job's file, as far as the shared file makes it unnecessary.

    Parameters
    ----------
    own : bytes
        The start of the job's file.
    is_conditional : bool
        Whether the job may have written its first lines only because it found no file.
    """
    mine, theirs = _Start.of(own), _Start.of(start_of(shared))
    if not (theirs.mark or theirs.lines):
        return 0
    if mine.mark != theirs.mark and not has_suffix(shared.name, LOGS):  # it may be binary data
        return 0
    is_table = has_suffix(shared.name, TABLES)
    lines, others = ([line.rstrip("\r\n") for line in start.lines] for start in (mine, theirs))
    n_lines = 0
    for later, (line, other) in enumerate(zip(lines, others, strict=False), start=1):
        if line != other:
            break
        if (is_table or is_conditional) and line.startswith(_COMMENT):
            n_lines = later
            continue
        if is_header(line, lines[later:], others[later:], is_table=is_table, is_conditional=is_conditional):
            n_lines = later
        break
    return len(mine.mark) + len("".join(mine.lines[:n_lines]).encode(mine.encoding))


def may_be_only_preamble(own: bytes, shared: Path, *, is_conditional: bool) -> bool:
    """Return whether a job has only repeated lines that its next row may show to be a preamble."""
    lines = [line.rstrip("\r\n") for line in _Start.of(own).lines if not line.startswith(_COMMENT)]
    is_table = has_suffix(shared.name, TABLES)
    if len(lines) > 1 or not (is_table or is_conditional) or start_of(shared, len(own)) != own:
        return False
    return all(may_be_header(line) for line in lines)


def end_last_line(shared: Path, rows: bytes, *, follows_preamble: bool) -> None:
    """End the last line of the shared file, if another job's `rows` would otherwise continue it."""
    if not rows or not (follows_preamble or has_suffix(shared.name, ROWS)):
        return
    start = _Start.of(start_of(shared))
    if not start.lines:
        return
    breaks = ("\n".encode(start.encoding), "\r".encode(start.encoding))
    with shared.open("r+b") as file:
        file.seek(-len(breaks[0]), os.SEEK_END)
        if file.read() not in breaks and not rows.startswith(breaks):
            file.write(("\r\n" if start.lines[0].endswith("\r\n") else "\n").encode(start.encoding))


# Tell a table's header from its first row of data. A repeated header is easy to see, and a lost row is not. A
# line is therefore data unless there is evidence that it names the columns: numbers below it, the usual names
# of columns, or the way in which it was written.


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
