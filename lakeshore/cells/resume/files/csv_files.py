"""Rebuild the readers and writers of `csv`, which show their files only to the garbage collector.

See https://github.com/python/cpython/blob/main/Modules/_csv.c
"""

from __future__ import annotations

import csv
import gc
import io
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild

_READER: Final[Any] = type(csv.reader([]))
_WRITER: Final[Any] = type(csv.writer(io.StringIO()))
_FORMAT: Final = (
    "delimiter", "doublequote", "escapechar", "lineterminator", "quotechar", "quoting", "skipinitialspace",
    "strict",
)  # fmt: skip


def reduce(obj: Any) -> Rebuild | None:
    """Return how to rebuild a reader or a writer, or None for any other object."""
    if type(obj) is not _READER and type(obj) is not _WRITER:
        return None
    dialect = obj.dialect
    options = {name: getattr(dialect, name) for name in _FORMAT}
    # Apart from these, it refers only to its type, its error class, and the fields of an unfinished row.
    parts = (part for part in gc.get_referents(obj) if part is not dialect)
    source = next(part for part in parts if not isinstance(part, (type, list)))
    if type(obj) is _WRITER:
        method = getattr(source, "__wrapped__", source)  # a temporary file wraps the methods of its file
        return Rebuild(_writer, (method, options))
    if type(source) is _Lines:
        source = source.lines
    return Rebuild(_reader, (source, options, obj.line_num))


def _writer(write: Any, options: dict[str, Any]) -> Any:
    return csv.writer(SimpleNamespace(write=write), **options)  # it keeps only this method of a file


class _Lines(Iterator[str]):
    """Empty lines followed by the real ones, since the ``line_num`` of a reader cannot be set."""

    def __init__(self, lines: Iterator[str], n_empty: int) -> None:
        self.lines = lines
        self._n_empty = n_empty

    def __next__(self) -> str:
        if self._n_empty:
            self._n_empty -= 1
            return ""
        return next(self.lines)


def _reader(lines: Iterator[str], options: dict[str, Any], n_read: int) -> Any:
    reader = csv.reader(_Lines(lines, n_read), **options)
    for _ in range(n_read):
        next(reader)
    return reader
