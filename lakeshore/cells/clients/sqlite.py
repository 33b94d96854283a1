"""Open a connection to SQLite again, with its options, functions and pragmas.

A plain connection reveals neither its options nor its functions, and its class cannot be patched. The
user's own calls of `sqlite3.connect` therefore return a subclass that records them.
Only a kernel's saves have the databases that are in memory.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import sqlite3
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs, quote, unquote, urlsplit

from lakeshore.analysis.modules import is_users_module
from lakeshore.base.patching import Patches
from lakeshore.cells.clients import calls, kinds
from lakeshore.cells.clients.calls import Recorded
from lakeshore.cells.clients.cursors import Cursor
from lakeshore.cells.clients.kinds import Client, remember
from lakeshore.cells.clients.places import Place, SentPath, job
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.deferred import Deferred
from lakeshore.cells.resume.obstacles import Obstacle

_PARAMETERS: Final = (
    "database", "timeout", "detect_types", "isolation_level", "check_same_thread", "factory",
    "cached_statements", "uri",
)  # fmt: skip
_METHODS: Final = (
    "create_aggregate", "create_collation", "create_function", "create_window_function",
    "enable_load_extension", "load_extension", "set_authorizer", "set_progress_handler", "set_trace_callback",
    "setconfig", "setlimit",
)  # fmt: skip
_OBSERVERS: Final = ("set_authorizer", "set_trace_callback")
_ATTRIBUTES: Final = ("isolation_level", "row_factory", "text_factory", "autocommit")
_PRAGMAS: Final = (
    "analysis_limit", "automatic_index", "busy_timeout", "cache_size", "cell_size_check", "foreign_keys",
    "fullfsync", "ignore_check_constraints", "journal_mode", "journal_size_limit", "legacy_alter_table",
    "locking_mode", "max_page_count", "mmap_size", "read_uncommitted", "recursive_triggers",
    "reverse_unordered_selects", "secure_delete", "synchronous", "temp_store", "threads", "trusted_schema",
    "wal_autocheckpoint", "query_only",
)  # fmt: skip
"""The settings that belong to a connection: https://www.sqlite.org/pragma.html"""
_MOST_BYTES: Final = 2_000_000_000
"""`serialize` needs one block of memory, whose size SQLite limits: https://www.sqlite.org/limits.html"""

Pairs = tuple[tuple[str, Any], ...]


class _Opening(NamedTuple):
    """The arguments of `sqlite3.connect` apart from the path. `query` is that of a URI."""

    options: Pairs
    query: str


class _State(NamedTuple):
    attributes: Pairs
    pragmas: Pairs
    made: tuple[Recorded, ...]


class Connection(sqlite3.Connection):
    """A connection to a file, or without a `_place` to a database in memory."""

    __slots__ = ("__weakref__", "_opening", "_place")
    __module__ = "sqlite3"  # libraries choose their SQL dialect by it
    _opening: _Opening
    _place: Place | None

    def cursor(self, factory: Any = Cursor) -> Any:
        """Return a cursor for the connection."""
        return super().cursor(factory)


for _name in _METHODS:
    if hasattr(Connection, _name):
        setattr(Connection, _name, calls.recording(getattr(Connection, _name)))


def factory_at(place: Place) -> Callable[..., Connection]:
    """Return a ``factory`` for a library's connections, so that a resumed cell can undo their commits."""

    def create(*args: Any, **keywords: Any) -> Connection:
        db = Connection(*args, **keywords)
        db._opening, db._place = _Opening((), ""), place
        return db

    return create


def patch(patches: Patches, module: ModuleType) -> None:
    """Record the connections that the user's code opens."""
    patches.add(lambda: module, "connect", _recording)


def _recording(connect: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(connect)
    def recorded(*args: Any, **keywords: Any) -> Any:
        options = dict(zip(_PARAMETERS, args, strict=False)) | keywords
        is_users = is_users_module(str(sys._getframe(1).f_globals.get("__name__")))
        path, query = _file_of(options.pop("database", ""))
        is_shared_memory = not path and "cache=shared" in query
        if not is_users or is_shared_memory or "factory" in options:
            return connect(*args, **keywords)
        db = connect(*args, **keywords, factory=Connection)
        db._opening = _Opening(tuple(options.items()), query)
        db._place = Place(path) if path else None
        return remember(db)

    recorded.__module__ = "sqlite3"  # a variable that has this function is pickled by name
    return recorded


def _file_of(database: Any) -> tuple[str, str]:
    """Return the path, which is empty if there is no file, and the query of a URI."""
    path = os.fsdecode(database)
    query = ""
    if path.startswith("file:"):
        parts = urlsplit(path)
        path = unquote(parts.path)
        query = parts.query
    is_in_memory = path == ":memory:" or parse_qs(query).get("mode") == ["memory"]
    return "" if is_in_memory else path, query


def _is_open(db: sqlite3.Connection) -> bool:
    try:
        return db.total_changes >= 0
    except sqlite3.ProgrammingError:
        return False


def _rows(db: sqlite3.Connection, query: str) -> list[list[Any]]:
    """Run a query, whatever factories the connection has."""
    rows = sqlite3.Cursor(db).execute(query).fetchall()
    return [[each.decode() if isinstance(each, bytes) else each for each in row] for row in rows]


@contextlib.contextmanager
def _unobserved(db: sqlite3.Connection) -> Iterator[None]:
    """Hide our queries from the user's callbacks."""
    observers = [call for call in calls.calls_of(db) if call.name in _OBSERVERS]
    for call in observers:
        getattr(sqlite3.Connection, call.name)(db, None)
    try:
        yield
    finally:
        for call in observers:
            call.repeat(super(Connection, db))


def pragmas_of(db: sqlite3.Connection) -> Pairs:
    """Return the settings of a connection."""
    pragmas = {name: value for name in _PRAGMAS for (value,) in _rows(db, f"pragma {name}")}
    ((pragmas["case_sensitive_like"],),) = _rows(db, "select 'a' not like 'A'")
    return tuple(pragmas.items())


def set_pragmas(db: sqlite3.Connection, pragmas: Pairs) -> None:
    """Give a connection the result of `pragmas_of`."""
    present = dict(pragmas_of(db))
    for name, value in pragmas:
        # WAL mode belongs to the file, so it may be newer than the pickle.
        if present.get(name, value) != value and "wal" not in (value, present[name]):
            _rows(db, f"pragma {name} = {value}")


def _gaps(db: sqlite3.Connection, of_transaction: str) -> Iterator[tuple[str, str]]:
    """Yield what a connection has outside of its main database, each with the way to avoid it."""
    for _, name, _ in _rows(db, "pragma database_list"):
        if name == "temp":
            for (table,) in _rows(db, "select name from sqlite_temp_master"):
                yield f"the temporary table `{table}`", "Use an ordinary table"
        elif name != "main":
            yield f"the attached database `{name}`", "Detach it after each use"
    if db.in_transaction:
        yield f"an open transaction{of_transaction}", "Call `commit()` after each change"


def _check_data(db: sqlite3.Connection, of_transaction: str = "") -> None:
    """Raise `Obstacle` for data outside of the main database. `of_transaction` says what becomes of one."""
    if gaps := dict(_gaps(db, of_transaction)):
        raise Obstacle(f"its connection has {' and '.join(gaps)}. {next(iter(gaps.values()))}")


def check(db: sqlite3.Connection, pickler: Any) -> None:
    """Raise `Obstacle` unless the other process can open an equivalent connection."""
    _check_data(db)
    if _rows(db, "pragma locking_mode") == [["exclusive"]]:
        raise Obstacle("its connection locks the file exclusively. Use `PRAGMA locking_mode = NORMAL`")
    is_lent = job.folder is None and not pickler.table.shares_files
    if is_lent and _rows(db, "pragma journal_mode") == [["wal"]]:
        # A copy that came back would not match the log, which this connection keeps open.
        raise Obstacle("a database in WAL mode cannot be lent to another machine. Use another `journal_mode`")


def _state_of(db: Connection) -> _State:
    with _unobserved(db):
        pragmas = pragmas_of(db)
    attributes = tuple((name, getattr(db, name)) for name in _ATTRIBUTES if hasattr(db, name))
    return _State(attributes, pragmas, calls.calls_of(db))


def _has_file(db: sqlite3.Connection) -> bool:
    return _is_open(db) and any(file for _, _, file in _rows(db, "pragma database_list"))


def is_in_memory(db: sqlite3.Connection) -> bool:
    """Return whether a connection is known to have a database without a file."""
    with contextlib.suppress(sqlite3.Error):  # it belongs to another thread
        return _is_open(db) and not _has_file(db)
    return False


def _reduce(db: Any, pickler: Any) -> tuple[Any, ...] | None:
    if type(db) is not Connection:
        if type(db) is sqlite3.Connection and pickler.root is db and _has_file(db):
            raise calls.unrecorded("connection")
        return None
    if not _is_open(db):
        return blank, (), (), None, None, update
    if db._place is None:
        return _reduce_data(db) if pickler.table.is_for_save else None
    path = db._place.send(pickler)
    with _unobserved(db):
        check(db, pickler)
    return blank, (), (path, db._opening, _state_of(db)), None, None, update


def _reduce_data(db: Connection) -> tuple[Any, ...]:
    with _unobserved(db):
        ((n_pages,),), ((page_bytes,),) = _rows(db, "pragma page_count"), _rows(db, "pragma page_size")
    size_bytes = n_pages * page_bytes
    if size_bytes > _MOST_BYTES:
        raise Obstacle("its database in memory is larger than 2 GB. Use a file instead")
    data = pickle.PickleBuffer(Deferred(functools.partial(_content_of, db, size_bytes), size_bytes))
    return blank, (), (data, db._opening, _state_of(db), db.in_transaction), None, None, fill


def _content_of(db: Connection, size_bytes: int) -> list[bytes]:
    """Return the pages of a database, with the changes of its open transaction."""
    passes.step(2 * size_bytes)
    with _unobserved(db):
        return [db.serialize()] if size_bytes else []


def fill(db: Connection, saved: tuple[Any, _Opening, _State, bool]) -> None:
    """Give a new connection a database in memory."""
    data, opening, state, is_in_transaction = saved
    _open(db, None, opening)
    if len(data):
        data[18:20] = b"\1\1"  # a backup of a file may say WAL: https://www.sqlite.org/c3ref/deserialize.html
        # A deserialized database could not grow beyond 1 GiB.
        with contextlib.closing(sqlite3.Connection(":memory:")) as source:
            source.deserialize(data)
            source.backup(db)
    _configure(db, state)
    if is_in_transaction and not db.in_transaction:
        _rows(db, "begin")


def _check_whole(db: Any) -> None:
    if type(db) is Connection and _is_open(db) and db._place is None:
        with _unobserved(db):
            _check_data(db, ", whose changes a recovery keeps but cannot roll back")


def blank() -> Connection:
    """Return a closed connection."""
    db = Connection(":memory:")
    sqlite3.Connection.close(db)  # a running cell follows our own method, which expects a file
    return remember(kinds.add_received(db))


def update(db: Connection, sent: tuple[SentPath, _Opening, _State] | tuple[()]) -> None:
    """Make a new or a used connection like one of the other process."""
    if not sent:
        db.close()
        return
    path, opening, state = sent
    if _is_open(db) and db._place is not None:
        db._place.received = path
    else:
        _open(db, Place.of(path), opening)
    _configure(db, state)


def _open(db: Connection, place: Place | None, opening: _Opening) -> None:
    path = ":memory:" if place is None else place.path
    name = f"file:{quote(path)}?{opening.query}" if opening.query else path
    sqlite3.Connection.__init__(db, name, **dict(opening.options))  # this clears the slots
    db._place = place
    db._opening = opening
    calls.adopt(db, ())


def _configure(db: Connection, state: _State) -> None:
    with _unobserved(db):
        set_pragmas(db, state.pragmas)
    for name, value in state.attributes:
        if getattr(db, name) != value:  # assigning some of them commits
            setattr(db, name, value)
    if state.made != calls.calls_of(db):
        for call in state.made:
            call.repeat(db)
    calls.adopt(db, state.made)


def _database(db: Any) -> Place | None:
    return db._place if type(db) is Connection and _is_open(db) else None


def checkpoint(db: sqlite3.Connection) -> None:
    """Move the commits of WAL mode into the file, by which changes are detected."""
    if _is_open(db) and not db.in_transaction:
        with contextlib.suppress(sqlite3.Error), _unobserved(db):  # it is read-only, or of another thread
            ((_, n_logged, n_moved),) = _rows(db, "pragma wal_checkpoint")
            if 0 < n_logged == n_moved:  # the log must not be applied to a file that replaces this one
                _rows(db, "pragma wal_checkpoint(truncate)")


def data_version(db: sqlite3.Connection) -> int:
    """Return a number that changes whenever another connection commits."""
    with _unobserved(db):
        ((version,),) = _rows(db, "pragma data_version")
    return int(version)


def refresh(db: sqlite3.Connection) -> None:
    """Drop the cached pages and schema. SQLite takes two files with equally many commits for the same."""
    if not db.in_transaction:
        with contextlib.suppress(sqlite3.Error), _unobserved(db):  # it belongs to another thread
            _rows(db, "pragma shrink_memory")
            _rows(db, "pragma writable_schema = reset")


def _reopen(db: Connection) -> None:
    with _unobserved(db):
        _check_data(db)
    state = _state_of(db)
    db.close()
    _open(db, db._place, db._opening)
    _configure(db, state)


CONNECTION: Final = Client(_reduce, _database, checkpoint, _reopen, refresh, check_whole=_check_whole)
