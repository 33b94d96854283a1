"""Save the databases that a DuckDB instance has in memory, in DuckDB's own file format.

A copy is slow, and its bytes differ each time. It is therefore only renewed when a checksum has changed.
https://duckdb.org/docs/stable/sql/statements/copy#copy-from-database--to
"""

from __future__ import annotations

import contextlib
import importlib
import mmap
import pickle
import tempfile
import weakref
from collections.abc import Iterator
from concurrent import futures
from pathlib import Path
from typing import Any, Final

from lakeshore.cells.pickling import passes

_POLL_SECONDS: Final = 0.005
_OURS: Final = "lakeshore_copy"
_IN_MEMORY: Final = "select database_name from duckdb_databases() where not internal and path is null"
_CATALOGS: Final = """
    select distinct function_name from duckdb_functions() where regexp_full_match(
        function_name, 'duckdb_(columns|functions|indexes|schemas|sequences|tables|triggers|types|views)'
    ) order by 1
"""
# `hash` gives equal results for some values that can be told apart, such as 0.0 and -0.0, or '30 days' and
# '1 month'. It gets only the simplest types as they are.
_CHECKSUMS: Final = """
    select format(
        'select sum(hash(hash(rowid, {}))) from "{}"."{}"."{}"',
        string_agg(replace(case
            when data_type similar to 'VARCHAR|BOOLEAN|DATE|TIMESTAMP[A-Z_ ]*' then '$'
            when data_type similar to 'U?(TINYINT|SMALLINT|INTEGER|BIGINT)' then '$'
            when data_type in ('FLOAT', 'DOUBLE') then '$, signbit($)'
            else '$::varchar'
        end, '$', '"' || replace(column_name, '"', '""') || '"'), ', ' order by column_index),
        replace(database_name, '"', '""'), replace(schema_name, '"', '""'), replace(table_name, '"', '""')
    )
    from duckdb_columns() semi join duckdb_tables() using (database_name, schema_name, table_name)
    where database_name = ? group by database_name, schema_name, table_name order by 1
"""

_instances: Final[weakref.WeakKeyDictionary[Any, Instance]] = weakref.WeakKeyDictionary()


class Instance:
    """The data that a connection shares with its cursors. `cursor` is ours, so it has no pending work."""

    def __init__(self, cursor: Any) -> None:
        self.cursor = cursor
        self._copies: dict[str, tuple[list[Any], mmap.mmap]] = {}  # each database's checksums and file

    def connect(self) -> Any:
        """Return another connection."""
        db = self.cursor.cursor()
        _instances[db] = self
        return db

    def __reduce__(self) -> tuple[Any, ...]:
        refreshed = (passes.current() or passes.Pass()).refreshed
        if id(self) not in refreshed:
            self._copies = {name: self._up_to_date(name) for (name,) in self._in_steps(_IN_MEMORY)}
            refreshed[id(self)] = self
        return load, ({name: pickle.PickleBuffer(file) for name, (_, file) in self._copies.items()},)

    def _checksums(self, name: str) -> list[Any]:
        """Describe a database. Any definition that is replaced gets another oid."""
        catalogs = self.cursor.execute(_CATALOGS).fetchall()
        queries = [(f"from {each}() where database_name = ?", [name]) for (each,) in catalogs]
        queries += self.cursor.execute(_CHECKSUMS, [name]).fetchall()
        return [self._in_steps(*query) for query in queries]

    def _in_steps(self, *query: Any) -> Any:
        """Run a query that may be long in a thread, so that the save can give way to a cell."""
        with futures.ThreadPoolExecutor(1) as thread:
            rows = thread.submit(lambda: self.cursor.execute(*query).fetchall())
            try:
                while not futures.wait([rows], _POLL_SECONDS).done:
                    passes.step()
            finally:
                while not futures.wait([rows], _POLL_SECONDS).done:
                    self.cursor.interrupt()
        return rows.result()

    def _up_to_date(self, name: str) -> tuple[list[Any], mmap.mmap]:
        checksums = self._checksums(name)
        if name not in self._copies or self._copies[name][0] != checksums:
            self._copies[name] = checksums, self._copy(_quoted(name), _OURS)
        return self._copies[name]

    def fill(self, name: str, data: Any) -> None:
        """Create a database from the bytes of its file."""
        self.cursor.execute(f"attach if not exists ':memory:' as {_quoted(name)}")
        file = self._copy(_OURS, _quoted(name), data)
        self._copies[name] = self._checksums(name), file

    def _copy(self, source: str, target: str, data: Any = None) -> mmap.mmap:
        """Copy a database to a new file, or from one with `data`. The mapping outlasts the file's name."""
        with tempfile.TemporaryDirectory(prefix="lakeshore-", ignore_cleanup_errors=True) as folder:
            path = Path(folder, "copy.duckdb")
            if data is not None:
                path.write_bytes(data)
            with _attached(self.cursor, str(path)):
                self._in_steps(f"copy from database {source} to {target}")
            with path.open("rb") as file:
                return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def _quoted(text: str, mark: str = '"') -> str:
    return mark + text.replace(mark, 2 * mark) + mark


@contextlib.contextmanager
def _attached(cursor: Any, path: str) -> Iterator[None]:
    try:
        cursor.execute("attach " + _quoted(path, "'") + f" as {_OURS}")
        yield
    finally:
        cursor.execute(f"detach database if exists {_OURS}")


def load(files: dict[str, Any]) -> Instance:
    """Return a new instance with these databases."""
    instance = Instance(importlib.import_module("duckdb").connect())
    for name, data in files.items():
        instance.fill(name, data)
    return instance


def _rows_beside(db: Any, query: str) -> list[Any]:
    """Run a query without touching a connection's transaction and result. A closed one gives no rows."""
    with contextlib.suppress(importlib.import_module("duckdb").ConnectionException), db.cursor() as cursor:
        return list(cursor.execute(query).fetchall())
    _instances.pop(db, None)
    return []


def instance_of(db: Any) -> Instance | None:
    """Return the instance of a connection, or None unless that is open and was made for data in memory."""
    if ("memory",) not in _rows_beside(db, _IN_MEMORY):
        return None
    cursor = db.cursor()  # an earlier one ends with the connection that has made it
    if db not in _instances:
        with _attached(cursor, ":memory:"):  # only the connections to the same instance see this
            same = (
                each
                for other, each in list(_instances.items())
                if (_OURS,) in _rows_beside(other, _IN_MEMORY)
            )
            _instances[db] = next(same, Instance(cursor))
    _instances[db].cursor = cursor
    return _instances[db]
