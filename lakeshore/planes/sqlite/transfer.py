"""`lakeshore migrate` from or to a SQLite file.

The file must pass the same checks as a plane's file: it is private, is on a local disk, and has no files of
other users next to it. The transfer uses its own connections, one to read and one to write. Content files
are read as rows of `content_piece`, and the target stores them as rows.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import apsw

from lakeshore import settings
from lakeshore.base.processes.identity import boot_id
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.content.folder import PIECE_BYTES
from lakeshore.planes.content.store import folder_name
from lakeshore.planes.sqlite import schema
from lakeshore.planes.sqlite.connection import (
    Connection,
    check_sqlite_version,
    enable_wal,
    unavailable,
)
from lakeshore.planes.sqlite.content_rows import are_sound, has_sound_file, pieces_of
from lakeshore.planes.sqlite.files import content_folder, make_private, refuse_foreign, refuse_network
from lakeshore.planes.sqlite.plane import Dispatch
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import CLOSED, RESERVED, without_note
from lakeshore.planes.store.transfer import TABLES, ClosedNote, Counters, Endpoint, Row, Selection, Table

_CONTENT = next(table for table in TABLES if table.name == "content")


class SqliteEndpoint(Endpoint):
    """A SQLite file as the source or target of a transfer.

    Parameters
    ----------
    path : Path
        The file. A target is created if it does not exist.
    is_target : bool
        Whether the file is the target.
    """

    def __init__(self, path: Path, *, is_target: bool = False) -> None:
        check_sqlite_version()
        self._path = path.expanduser().absolute()
        self.shown = str(self._path.resolve())
        self._is_target = is_target
        self._sql = engine.load("content_health.sql", "sqlite_transfer.sql")
        self._is_filled = False
        self._places: dict[tuple[str, str], Literal["rows", "file", "lost"]] = {}
        self._opened: Connection | None = None

    def open(self) -> ClosedNote | None:
        """Check the file and read its note, without creating a missing target. See `Endpoint.open`."""
        if not self._path.parent.is_dir():
            raise PlaneUnavailable(
                f"the directory {str(self._path.parent)!r} does not exist. Create it, or choose another path."
            )
        if not settings.read().allow_network_fs:
            refuse_network(self._path.parent)
        if not self._path.exists():
            if not self._is_target:
                raise PlaneUnavailable(f"the file {str(self._path)!r} does not exist. Check the path.")
            return None
        with self._errors():
            raw = self._connection().raw
            version, newest = raw.pragma("user_version"), engine.newest("sqlite")
            if version == CLOSED:
                if note := self.note():
                    self._add_owners(raw)
                    return note
                raise without_note(repr(self.shown))
            if not schema.is_plane(raw, self._path):
                if self._is_target:
                    return None
                raise PlaneUnavailable(f"{str(self._path)!r} is empty, so there is nothing to move.")
            if version < newest:
                Dispatch(self._path).close()  # this migrates the file
                version = raw.pragma("user_version")
            if version < newest:
                raise PlaneUnavailable(
                    f"the lakeshore tables in {str(self._path)!r} are out of date: they have schema "
                    f"{version}, but this version of lakeshore requires schema {newest}. "
                    "Run: lakeshore db migrate."
                )
        return None

    def _add_owners(self, raw: apsw.Connection) -> None:
        """Migrate a source that was closed with schema 4, so that its move can be continued."""
        if not raw.table_exists("main", "owner_turn"):
            with raw:
                raw.execute(engine.pending("sqlite", 4)[0].sql)

    def is_same(self, other: Endpoint) -> bool:
        """Return whether both are the same file, including through a symbolic or hard link."""
        if not isinstance(other, SqliteEndpoint):
            return False
        try:
            return self._path.samefile(other._path)
        except FileNotFoundError:
            return self.shown == other.shown
        except OSError as error:
            raise PlaneUnavailable(f"cannot open {self.shown!r}: {error.strerror or error}.") from error

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold SQLite's write lock."""
        with self._errors():
            tx = self._connection()
            tx.execute("BEGIN IMMEDIATE")
            self._locked = True
            self._places.clear()
            try:
                yield
            finally:
                self._locked = False
                if tx.raw.in_transaction:
                    tx.execute("ROLLBACK")

    def counts(self, ns: str | None) -> dict[str, int]:
        """Return the number of rows in each table. See `Endpoint.counts`."""
        return super().counts(ns) if self._has_tables() else dict.fromkeys((t.name for t in TABLES), 0)

    def high(self) -> Counters:
        """Return the highest job number and journal number that were ever assigned."""
        return super().high() if self._has_tables() else Counters(0, 0)

    def rows(self, table: Table, which: Selection) -> Iterator[Row]:
        """Yield a table's rows, using the connection that holds the lock if any, and otherwise a new one."""
        params = {"ns": which.ns, "reserved": RESERVED, "tokens": json.dumps(which.tokens)}
        with self._errors():
            tx = self._connection() if self._locked else Connection(self._path, self._sql)
            try:
                if self._is_filled or table.name not in ("content", "content_piece"):
                    yield from tx.execute(table.statement(self._sql, "rows"), params)
                elif table.name == "content":
                    yield from self._contents(tx, params)
                else:
                    yield from self._pieces(tx, params)
            finally:
                if not self._locked:
                    tx.close(checkpoint=False)

    def _contents(self, tx: Connection, params: dict[str, Any]) -> Iterator[Row]:
        """Yield the rows of `content` as they would be in a store that keeps all content in rows."""
        for _, ns, name, size, received, is_stored in tx.query(_CONTENT.statement(self._sql, "rows"), params):
            if self._place(tx, ns, name) != "lost":
                yield ns, ns, name, size, size, 1
            elif is_stored or received == size:
                yield ns, ns, name, size, size, 0  # as `doubt_content` leaves it
            else:
                yield ns, ns, name, size, 0, 0

    def _pieces(self, tx: Connection, params: dict[str, Any]) -> Iterator[Row]:
        for _, ns, name, *_ in tx.query(_CONTENT.statement(self._sql, "rows"), params):
            place = self._place(tx, ns, name)
            if place == "rows":
                pieces = tx.execute(self._sql["pieces"], {"ns": ns, "name": name})
                yield from ((ns, ns, name, *piece) for piece in pieces)
            elif place == "file":
                with (content_folder(self._path) / folder_name(ns) / name).open("rb") as file:
                    yield from ((ns, ns, name, *piece) for piece in pieces_of(file))

    def _place(self, tx: Connection, ns: str, name: str) -> str:
        """Return where an intact copy of a content is. The write lock keeps it from being pruned."""
        if (ns, name) not in self._places:
            if are_sound(name, tx.execute(self._sql["pieces"], {"ns": ns, "name": name})):
                self._places[ns, name] = "rows"
            elif has_sound_file(content_folder(self._path), ns, name):
                self._places[ns, name] = "file"
            else:
                self._places[ns, name] = "lost"
        return self._places[ns, name]

    def _is_sound(self, ns: str, name: str) -> bool:
        with self._errors():
            return self._place(self._connection(), ns, name) != "lost"

    def _query_content(self, name: str, params: dict[str, Any]) -> list[engine.Row]:
        with self._errors():
            return self._connection().rows(name, params)

    def put(self, table: Table, deleted: list[Row], added: list[Row]) -> None:
        """Delete and add rows in one transaction."""
        with self._transaction() as tx:
            if deleted:
                tx.raw.executemany(table.statement(self._sql, "remove"), deleted)
            tx.raw.executemany(table.statement(self._sql, "put"), (row[1:] for row in added))

    def close_for(self, note: ClosedNote) -> None:
        """Close the store to other programs. A missing or empty file gets its tables in the same commit."""
        with self._errors():
            if not self._path.exists():
                make_private(self._path)
            if not self._locked:
                enable_wal(self._connection().raw, self._path, is_new=not self._has_tables())
            super().close_for(note)
        self._is_filled = note.kind == "from"

    def _write_note(self, note: ClosedNote) -> None:
        super()._write_note(note)
        self._query("drop_triggers")
        said = apsw.format_sql_value(note.message)
        self._connection().execute(self._sql["add_triggers"].format(said=said))

    def _prepare(self, found: ClosedNote | None) -> None:
        if found is None:
            schema.make(self._connection().raw, self._path)

    def finish(self, high: Counters) -> None:
        """Set the sequence counters and open the store to other programs."""
        with self._transaction() as tx:
            self._query("forget_high")
            self._query("set_high", seq=high.seq, jid=high.jid)
            self._query("drop_triggers")
            self._query("open")
            tx.raw.pragma("user_version", engine.newest("sqlite"))
            try:
                schema.is_plane(tx.raw, self._path)
            except PlaneUnavailable as error:
                raise DispatchError(
                    f"migrate: cannot continue copying to {self.shown}. Either that file was altered, or "
                    "another version of lakeshore started the migration. Delete the file and run this "
                    "command again."
                ) from error

    def close(self) -> None:
        """Close the connection."""
        tx, self._opened = self._opened, None
        if tx is not None:
            with self._errors():
                tx.close()

    def _connection(self) -> Connection:
        if self._opened is None:
            refuse_foreign(self._path)
            self._opened = Connection(self._path, self._sql, "FULL")
            self._opened.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
            self._opened.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()  # this opens -wal and -shm
            refuse_foreign(self._path)
        return self._opened

    def _has_tables(self) -> bool:
        if not self._path.exists():
            return False
        with self._errors():
            return bool(self._connection().raw.pragma("application_id"))

    def _query(self, name: str, /, **params: Any) -> list[Row]:
        with self._errors():
            clocks = {"boot": boot_id(), "mono": time.monotonic(), "now": time.time()}
            return self._connection().rows(name, {**clocks, "piece_bytes": PIECE_BYTES, **params})

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[Connection]:
        with self._errors():
            tx = self._connection()
            tx.execute("BEGIN IMMEDIATE")
            try:
                yield tx
                tx.execute("COMMIT")
            finally:
                if tx.raw.in_transaction:
                    tx.execute("ROLLBACK")
            if tx.wal.pages >= tx.wal.checkpoint_at:
                tx.checkpoint(locked=True)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Convert SQLite and file system errors to `PlaneUnavailable`."""
        try:
            yield
        except (apsw.Error, UnicodeDecodeError) as error:
            raise unavailable(self._path, error) from error
        except OSError as error:
            raise PlaneUnavailable(f"cannot open {str(self._path)!r}: {error.strerror or error}.") from error
