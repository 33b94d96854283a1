"""Reads a printed table with a header such as ``epoch  train_loss  val_loss``, and a row for each step."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from lakeshore.metrics.names import COUNTERS, SPLITS, is_never_metric, key_of
from lakeshore.metrics.phrases import FILLER

_BORDERS: Final = " \t|│┃"
_WIDE_GAP: Final = re.compile(r"\s*[|│┃,;]\s*|\s{2,}|\t")
_GAP: Final = re.compile(r"[\s|│┃,;]+")
_AFTER_SPLIT: Final = re.compile(rf"\b({'|'.join(SPLITS)}) (?=\w)", re.IGNORECASE)
_NAME: Final = re.compile(r"[^\W\d][\w/@^.()%\- ]*")
_COUNT: Final = re.compile(r"(\d{1,15})(?:/(\d{1,15}))?")
_VALUE: Final = re.compile(r"([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|nan|NaN|-?inf)(?: ?[%s])?")
_MOST_COLUMNS: Final = 40
_LABEL_COLUMNS: Final = frozenset({"data", "mode", "model", "name", "phase", "set", "split", "stage"})
_REMARK: Final = re.compile(r"[+*]|\(.*\)")
_FLAG_COLUMNS: Final = frozenset({"cp", "best", "saved"})
"""These columns have a flag in some rows and are blank in the others."""


class Row(NamedTuple):
    """The cells of a row.

    Attributes
    ----------
    counters : dict
        The count and its total, which may be empty, by axis.
    values : dict
        The text of each number, by key.
    label : str
        The model or the part of the data that the row is about.
    """

    counters: dict[str, tuple[str, str]]
    values: dict[str, str]
    label: str


def headers_in(line: str) -> tuple[tuple[str, ...], ...]:
    """Return the ways to read a line as a header. Only the rows show whether a name may contain a space."""
    headers = []
    for gap in (_WIDE_GAP, _GAP):
        names = gap.split(_AFTER_SPLIT.sub(r"\1_", line.strip(_BORDERS)))
        if not 2 <= len(names) <= _MOST_COLUMNS or not all(map(_NAME.fullmatch, names)):
            continue
        keys = [key_of(name.removesuffix("(%)")) for name in names]
        keys = [key.removesuffix("s") if key.removesuffix("s") in COUNTERS else key for key in keys]
        is_prose = any(FILLER.fullmatch(key) or key in SPLITS for key in keys) and gap is _GAP
        if not is_prose and len(set(keys)) == len(keys) and not COUNTERS.keys().isdisjoint(keys):
            headers.append(tuple(key for key in keys if key not in _FLAG_COLUMNS))
    return tuple(dict.fromkeys(headers))


def is_any_header(line: str) -> bool:
    """Return whether a line consists of names in columns, and so ends the table before it."""
    names = _WIDE_GAP.split(line.strip(_BORDERS))
    return "," not in line and len(names) > 1 and all(name.replace("_", "").isalpha() for name in names)


def read_row(headers: Sequence[Sequence[str]], line: str) -> Row | None:
    """Return the cells of a line, or None unless it has exactly one for each column of a header."""
    for gap in (_GAP, _WIDE_GAP):
        cells = [cell for cell in gap.split(line.strip(_BORDERS)) if not _REMARK.fullmatch(cell)]
        for keys in headers:
            if len(keys) == len(cells) and (row := _row(keys, cells)) is not None:
                return row
    return None


def _row(keys: Sequence[str], cells: Sequence[str]) -> Row | None:
    counters = {}
    values = {}
    labels = []
    n_unread = 0
    for key, cell in zip(keys, cells, strict=True):
        if key in COUNTERS:
            count = _COUNT.fullmatch(cell)
            if count is None:
                return None
            counters[COUNTERS[key]] = (count[1], count[2] or "")
        elif key in _LABEL_COLUMNS:
            labels.append(key_of(cell))
        elif value := _VALUE.fullmatch(cell):
            if not is_never_metric(key):
                values[key] = value[1]
        else:
            n_unread += 1
    if not values or n_unread > len(values) + 1:
        return None
    return Row(counters, values, "_".join(labels))
