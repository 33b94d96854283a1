"""Turn the arguments and results of jobs into the columns of a table."""

from __future__ import annotations

import ast
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from msgpack import ExtType

from lakeshore import wire
from lakeshore.metrics.numbers import MAX_KEYS, MAX_METRICS, number_of
from lakeshore.wire.envelope import short_text

TEXT: Final = 200
"""The maximum number of characters kept of a result that is not a number."""
MOST_ITEMS: Final = 8
"""A longer tuple is data rather than several results, and stays in one column."""
_DEPTH: Final = 4
_RECORD: Final = re.compile(
    r"[\w.]{0,80}(config|cfg|args|arguments|namespace|params|settings|options|output|results?|metrics|scores)"
    r"\(\w+=[^\\]*$",
    re.IGNORECASE,
)
"""The repr of a dataclass or named tuple that holds settings or results. That of a model omits defaults."""
_RECORD_TEXT: Final = 1000


def argument_columns(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return arguments by column. A dict or dataclass ``config`` gives columns such as ``config.lr``.

    A tuple stays in one column, since a setting such as the sizes of layers varies in length.
    """
    columns: dict[str, Any] = {}
    for name, value in arguments.items():
        for column, leaf in islice(_leaves(name, value, _DEPTH), MAX_KEYS):
            columns[unused_name(column, columns)] = leaf
    return columns


def result_columns(value: Any) -> dict[str, Any]:
    """Return a result by column, as numbers and short strings.

    A dict or dataclass gives a column for each number, such as ``loss`` or ``val.loss``. A tuple gives
    ``result[0]``, ``result[1]`` and so on. Any other value is in the column ``result``. Arrays and tables are
    omitted.
    """
    if isinstance(value, wire.Pickled | wire.LargeResult | wire.Stored):
        value = value.numbers or value
    if type(value) is wire.Pickled and _RECORD.match(value.text):
        value = _fields_in(value.text[:_RECORD_TEXT]) or value
    if type(value) is dict:
        items = ((key, item) for key, item in value.items() if type(key) is str)
        every = (leaf for key, item in items for leaf in _leaves(key, item, _DEPTH))
        leaves = list(islice((leaf for leaf in every if number_of(leaf[1]) is not None), MAX_METRICS))
    elif type(value) is tuple and 0 < len(value) <= MOST_ITEMS:
        leaves = [leaf for n, item in enumerate(value) for leaf in _leaves(f"result[{n}]", item, _DEPTH)]
    else:
        leaves = [("result", value)]
    columns: dict[str, Any] = {}
    for name, leaf in leaves[:MAX_METRICS]:
        if (number := number_of(leaf)) is not None:
            columns[unused_name(name, columns)] = number
        elif leaf is not None and type(leaf) is not ExtType and (text := _text_of(leaf)):
            columns[unused_name(name, columns)] = text
    return columns


def _text_of(value: Any) -> str:
    is_described = isinstance(value, wire.Pickled | wire.LargeResult | wire.Stored) and value.text
    text: str = value.text if is_described else short_text(value)
    return text if len(text) <= TEXT else f"{text[: TEXT - 1]}\u2026"


def differing(rows: Sequence[Mapping[str, Any]]) -> tuple[list[str], dict[str, Any]]:
    """Return the columns in which the rows differ, and the value of each other column.

    A single row has nothing to be compared with, so all its columns count as differing.
    """
    names = list(dict.fromkeys(name for row in rows for name in row))
    if len(rows) < 2:
        return names, {}
    first = rows[0]
    shared = {
        name: first[name]
        for name in first
        if all(name in row and _is_same(row[name], first[name]) for row in rows)
    }
    return [name for name in names if name not in shared], shared


def _is_same(value: Any, other: Any) -> bool:
    is_nan = value != value and other != other
    return (value == other and isinstance(value, bool) == isinstance(other, bool)) or is_nan


def unused_name(name: str, columns: Container[str]) -> str:
    """Append underscores to a name until no column has it."""
    while name in columns:
        name += "_"
    return name


def _leaves(name: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each item of nested dicts and records, except arrays and tables."""
    if type(value) in (ExtType, wire.Stored):
        return
    fields = value = value.text if type(value) is wire.Pickled else value
    if depth and type(value) is str and _RECORD.match(value) and (fields := _fields_in(value[:_RECORD_TEXT])):
        yield name, value.partition("(")[0]  # records of two classes may have the same fields
    if depth and type(fields) is dict and 0 < len(fields) <= MAX_KEYS and all(type(k) is str for k in fields):
        for key, item in fields.items():
            yield from _leaves(f"{name}.{key}", item, depth - 1)
    else:
        yield name, value


def _fields_in(text: str) -> dict[str, Any]:
    """Return the fields in a repr such as ``Config(lr=0.1)``, since objects are never unpickled."""
    try:
        call = ast.parse(text, mode="eval").body
        if not isinstance(call, ast.Call) or call.args:
            return {}
        return {str(each.arg): _literal(each.value) for each in call.keywords}
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return {}


def _literal(node: ast.expr) -> Any:
    try:
        return ast.literal_eval(node)
    except (ValueError, TypeError):
        return ast.unparse(node)
