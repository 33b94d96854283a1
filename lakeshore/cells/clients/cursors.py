"""Create a cursor of SQLite again, with what it says about its last query."""

from __future__ import annotations

import contextlib
import gc
import sqlite3
from typing import Any, NamedTuple

from lakeshore.cells.resume.obstacles import Obstacle


class _State(NamedTuple):
    """The attributes of a cursor."""

    row_factory: Any
    arraysize: int
    description: Any
    lastrowid: int | None
    rowcount: int


def _of_last_query(name: str) -> Any:
    def read(cursor: Cursor) -> Any:
        own: Any = super(Cursor, cursor)
        is_current = cursor._received is not None and own.description is cursor._idle_description
        return getattr(cursor._received if is_current else own, name)

    return property(read)


class Cursor(sqlite3.Cursor):
    """A cursor that describes the last query of its copy in another process, until it runs one itself."""

    __module__ = "sqlite3"
    _received: _State | None = None
    _idle_description: object = None  # each query replaces this object
    _is_updatable = True
    description = _of_last_query("description")
    lastrowid = _of_last_query("lastrowid")
    rowcount = _of_last_query("rowcount")


def reduce(cursor: Any, _: object) -> tuple[Any, ...] | None:
    """Reduce a cursor that has no unread rows."""
    if type(cursor) not in (sqlite3.Cursor, Cursor) or type(cursor.connection) is sqlite3.Connection:
        return None
    # A cursor releases its statement with the last row. Nothing else shows that without taking a row.
    has_rows = any(type(each).__name__ == "Statement" for each in gc.get_referents(cursor))
    if has_rows and cursor.description is not None:
        raise Obstacle("its cursor has rows that were not read yet. Read them first, as with `fetchall()`")
    state = _State(*(getattr(cursor, name) for name in _State._fields))
    if getattr(cursor, "_is_updatable", False):
        return create, (cursor.connection,), state, None, None, update
    return create, (cursor.connection, state)


def create(db: sqlite3.Connection, fixed: _State | None = None) -> Cursor:
    """Return a cursor. The plain one of `Connection.execute` is `fixed`, so a job's use replaces it."""
    cursor = Cursor(db)
    if fixed is not None:
        cursor._is_updatable = False
        update(cursor, fixed)
    return cursor


def update(cursor: Cursor, state: _State) -> None:
    """Make a new or a used cursor like one of the other process."""
    with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed
        cursor.execute("select null where 0")
    cursor._idle_description = super(Cursor, cursor).description
    cursor._received = state
    cursor.row_factory = state.row_factory
    cursor.arraysize = state.arraysize
