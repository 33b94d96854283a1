"""`lakeshore migrate` from or to a PostgreSQL database.

Rows are copied with binary COPY, which needs no parsing and little memory. One session reads while another
writes, and neither belongs to a plane's connection pool.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from lakeshore.base.retry import poll_until
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.postgres import connection, schema, statements
from lakeshore.planes.postgres.connection import Database, database_errors, named_rows
from lakeshore.planes.postgres.plane import PostgresDispatch
from lakeshore.planes.store import engine
from lakeshore.planes.store.content import has_sound_rows
from lakeshore.planes.store.engine import RESERVED
from lakeshore.planes.store.transfer import ClosedNote, Counters, Endpoint, Row, Selection, Table

_PatientSession = psycopg.Connection[Any]
"""Unlike `Session`, it has no response timeout, because a transfer reads, locks and counts whole tables."""


class PostgresEndpoint(Endpoint):
    """A PostgreSQL database as the source or target of a transfer.

    Parameters
    ----------
    dsn : str
        The connection string, as for `PostgresDispatch`.
    is_target : bool
        Whether the database is the target.
    """

    def __init__(self, dsn: str, *, is_target: bool = False) -> None:
        self._dsn = dsn
        self._address = connection.read_address(dsn)
        self.shown = self._address.shown
        self._is_target = is_target
        self._database = Database(self._address)
        self._sql = engine.load("postgres_transfer.sql")
        self._writer: _PatientSession | None = None
        self._reader: _PatientSession | None = None
        self._damaged: list[tuple[str, str]] = []

    def open(self) -> ClosedNote | None:
        """Connect, read the note, and create the tables if the target is empty. See `Endpoint.open`."""
        if note := self.note():
            if self._is_target and self._value("step") != engine.newest("postgres"):
                raise PlaneUnavailable(
                    f"{self._address} holds an unfinished migration that another version of lakeshore "
                    "started. Drop the schema 'lakeshore' in that database, or choose another database. "
                    "Then run this command again."
                )
            return note
        with database_errors(self._address), self._database.connection(writing=False) as tx:
            version = schema.version_of(tx, self._address)
        if version.found and version.pending:
            raise PlaneUnavailable(
                f"the lakeshore tables in {self._address} are out of date: they have schema "
                f"{version.found}, but this version of lakeshore requires schema {version.newest}. "
                "Run: lakeshore db migrate."
            )
        if not version.found:
            if not self._is_target:
                raise PlaneUnavailable(
                    f"{self._address} has no lakeshore tables, so there is nothing to move."
                )
            PostgresDispatch(self._dsn).close()
        return None

    def is_same(self, other: Endpoint) -> bool:
        """Return whether both are the same database, and take this database's transfer lock.

        Raises
        ------
        DispatchError
            If this database is already part of another transfer.
        """
        if not self._lock_transfer():
            raise DispatchError(
                f"migrate: another `lakeshore migrate` is running on {self.shown}. Wait for it to finish."
            )
        return isinstance(other, PostgresEndpoint) and not other._lock_transfer()

    def _lock_transfer(self) -> bool:
        """Take the transfer lock. Retry briefly, because the server releases a closed session's lock late."""
        return poll_until(lambda: self._value("lock_transfer"), time.monotonic() + 2.0, pause=0.1)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the tables against writers, and read from one snapshot."""
        self._query("begin_locked")
        self._locked = True
        try:
            with database_errors(self._address):
                yield
        finally:
            self._locked = False
            self._roll_back()
            self._record_damage()

    def _record_damage(self) -> None:
        """Have the next submit of damaged content repair it. A store that was moved rejects this."""
        statement = statements.load(writing=True)["doubt_content"]
        with contextlib.suppress(psycopg.Error):
            for ns, name in self._damaged:
                self._session().execute(statement, {"ns": ns, "name": name})

    def rows(self, table: Table, which: Selection) -> Iterator[Row]:
        """Yield a table's rows, using the session that holds the locks if any, and otherwise a second one."""
        with database_errors(self._address):
            if self._locked:
                raw = self._session()
            else:
                raw = self._reader = self._reader or self._connect()
            tokens = ",".join(which.tokens)
            raw.execute(self._sql["select"], {"ns": which.ns, "reserved": RESERVED, "tokens": tokens})
            types = self._types(raw, table)
            with raw.cursor() as cursor, cursor.copy(table.statement(self._sql, "rows")) as copy:
                copy.set_types(["text", *types])
                yield from copy.rows()

    def _types(self, raw: _PatientSession, table: Table) -> list[int]:
        """Return the types of a table's columns, which binary COPY must know."""
        columns = raw.execute(table.statement(self._sql, "types")).description
        return [column.type_code for column in columns or ()]

    def _is_sound(self, ns: str, name: str) -> bool:
        def rows_at(start: int) -> list[engine.Row]:
            return self._query_content("piece_from", {"ns": ns, "name": name, "start": start})

        is_sound = has_sound_rows(name, rows_at)
        if not is_sound:
            self._damaged.append((ns, name))
        return is_sound

    def _query_content(self, name: str, params: dict[str, Any]) -> list[engine.Row]:
        statement = statements._converted(engine.load("content_health.sql")[name])
        with (
            database_errors(self._address),
            self._session().cursor(row_factory=named_rows, binary=True) as cursor,
        ):
            return cursor.execute(statement, params).fetchall()

    def put(self, table: Table, deleted: list[Row], added: list[Row]) -> None:
        """Delete and add rows in one transaction."""
        with self._transaction("begin_quick") as raw, raw.cursor() as cursor:
            if deleted:
                cursor.executemany(table.statement(self._sql, "remove", "%s"), deleted)
            if added:
                types = self._types(raw, table)
                with cursor.copy(table.statement(self._sql, "put")) as copy:
                    copy.set_types(types)
                    for row in added:
                        copy.write_row(row[1:])

    def _prepare(self, found: ClosedNote | None) -> None:
        if found is not None and found.kind == "to":
            self._query("clear")

    def settle(self) -> None:
        """Update the query planner's statistics."""
        self._query("gather")

    def finish(self, high: Counters) -> None:
        """Set the sequence counters and open the store to other programs."""
        with self._transaction():
            self._query("set_high", seq=high.seq, jid=high.jid)
            self._query("open")

    def close(self) -> None:
        """Close the sessions."""
        for raw in (self._writer, self._reader):
            if raw is not None:
                raw.close()
        self._writer = self._reader = None
        self._database.close()

    def _connect(self) -> _PatientSession:
        try:
            raw = _PatientSession.connect(self._database._conninfo(), autocommit=True)
        except psycopg.OperationalError as error:
            if "unsupported startup parameter" not in str(error):
                raise
            raise PlaneUnavailable(
                f"{self._address} is a connection pooler, but a migration needs connections that are not "
                "shared. Use the address of the database itself."
            ) from error
        self._database._set_up(raw)
        raw.prepare_threshold = None  # some entries have several statements
        raw.execute(self._sql["session"])
        return raw

    def _session(self) -> _PatientSession:
        if self._writer is None:
            self._writer = self._connect()
        return self._writer

    def _query(self, name: str, /, **params: Any) -> list[Row]:
        with database_errors(self._address):
            cursor = self._session().execute(self._sql[name], params or None)
            return cursor.fetchall() if cursor.description else []

    def _value(self, name: str) -> Any:
        """Run a statement that returns one row with one column, and return that value."""
        [(value,)] = self._query(name)
        return value

    @contextlib.contextmanager
    def _transaction(self, begin: str = "begin") -> Iterator[_PatientSession]:
        self._query(begin)
        try:
            with database_errors(self._address):
                yield self._session()
            self._query("commit")
        finally:
            self._roll_back()

    def _roll_back(self) -> None:
        """Roll back the open transaction, if there is one."""
        raw = self._session()
        with contextlib.suppress(psycopg.Error):  # a broken connection: the server rolls back by itself
            if raw.info.transaction_status is not TransactionStatus.IDLE:
                raw.execute(self._sql["rollback"])
