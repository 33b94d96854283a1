"""Open a connection to a DuckDB file again. A kernel also saves those whose data is in `memory`.

A connection that can write locks its file against all other processes, so only its successor can open it.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import weakref
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.clients import calls
from lakeshore.cells.clients.kinds import CLIENTS, Client, loaded, remember_loaded
from lakeshore.cells.clients.places import Place, SentPath, job
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume import live
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.set_up.record import current as set_up
from lakeshore.integrations.duckdb import memory

_NEEDS: Final = Needs("open a connection again", since="2.0")
"""In earlier versions, our queries would discard the rows that the user has not fetched yet."""
_OF_CONNECTION: Final = """
    select format('the {} `{}`', kind, name) from (
        select 'temporary table' as kind, table_name as name from duckdb_tables() where temporary
        union all select 'temporary view', view_name from duckdb_views() where temporary and not internal
        union all select 'temporary sequence', sequence_name from duckdb_sequences() where temporary
        union all select 'temporary macro', function_name from duckdb_functions() where database_name = 'temp'
        union all select 'variable', name from duckdb_variables() where not $has_set_up
        union all select 'prepared statement', name from duckdb_prepared_statements()
        union all select 'secret', name from duckdb_secrets() where $has_set_up and not persistent
        union all select 'attached file', database_name from duckdb_databases()
        where $has_set_up and path is not null
    )
"""
_SET_UP: Final = """
    select format('load "{}"', extension_name) from duckdb_extensions()
    where loaded and install_mode <> 'STATICALLY_LINKED'
    union all select format(
        'set variable "{}" = {}::{}', replace(name, '"', '""'),
        coalesce(chr(39) || replace(value, chr(39), repeat(chr(39), 2)) || chr(39), 'null'), type
    ) from duckdb_variables() order by 1
"""
_UNREAD: Final = (
    "it may have rows that were not read yet, and another connection would lack these, its settings and any "
    "temporary tables. Use `fetchall()` instead of `fetchone()`"
)
_SETTINGS: Final = """
    select name, value from duckdb_settings()
    where name not in ('access_mode', 'temp_directory') and not (
        name in ('schema', 'search_path') and current_database() in (
            select database_name from duckdb_databases() where not internal
            qualify path is not null and count(*) over () > 1
        )
    ) order by name
"""
"""An attached file is not opened again, so it cannot be the current database."""

Settings = tuple[tuple[str, str], ...]

_places: Final[weakref.WeakKeyDictionary[Any, Place]] = weakref.WeakKeyDictionary()


def _reduce(db: Any, pickler: Any) -> Reduction | None:
    duckdb = importlib.import_module("duckdb")
    instance = memory.instance_of(db) if pickler.table.is_for_save else None
    if instance is not None:
        return connect_to, (instance, *_state_of(db, instance))
    if _NEEDS.problem("duckdb"):
        return None
    try:
        files = db.sql("select path, readonly from duckdb_databases() where not internal").fetchall()
    except duckdb.ConnectionException:
        _places.pop(db, None)
        return closed, ()
    except duckdb.ResourceInUseException:
        raise Obstacle(_UNREAD) from None
    (path, is_read_only), *attached = files
    if attached or not path:
        return None
    if not is_read_only and pickler.table.reduce_live is None:
        raise Obstacle("DuckDB lets no other process open its file, unless you connect with `read_only=True`")
    if job.folder is not None and id(db) not in loaded and pickler.table.reduce_live is None:
        return None  # a copy in the notebook would stop later jobs from opening the file for writing
    _check(db)
    arguments = _places.setdefault(db, Place(path)).send(pickler), is_read_only, _settings_of(db)
    return (connect, arguments) if is_read_only else live.reduction(db, Rebuild(connect, arguments))


def _state_of(db: Any, instance: memory.Instance) -> tuple[list[tuple[str]], Settings]:
    """Return the statements that set a connection up, and its settings, or else those of its instance."""
    if not _NEEDS.problem("duckdb"):
        with contextlib.suppress(importlib.import_module("duckdb").Error):  # `_check_whole` names the loss
            return db.sql(_SET_UP).fetchall(), _settings_of(db)
    return instance.cursor.sql(_SET_UP).fetchall(), _settings_of(instance.cursor)


def _settings_of(db: Any) -> Settings:
    return tuple(each for each in db.sql(_SETTINGS).fetchall() if each not in _default_settings())


def _check_whole(db: Any) -> None:
    """Raise `Obstacle` if a connection to data in memory has more than a save has."""
    duckdb = importlib.import_module("duckdb")
    if memory.instance_of(db) is None:
        return
    if not _NEEDS.problem("duckdb"):
        try:
            _check(db, has_set_up=True)
        except duckdb.Error as error:  # it is busy, or its transaction has failed
            raise Obstacle(_UNREAD if type(error) is duckdb.ResourceInUseException else str(error)) from None
    elif db is not duckdb.default_connection() or set_up.has_changed("duckdb"):
        raise Obstacle("before DuckDB 2.0, the settings and temporary tables of a connection are not saved")


def _check(db: Any, *, has_set_up: bool = False) -> None:
    first, second = (db.sql("select txid_current()").fetchall() for _ in range(2))
    gaps = ["an open transaction"] if first == second else []
    gaps += [each for (each,) in db.sql(_OF_CONNECTION, params={"has_set_up": has_set_up}).fetchall()]
    gaps += [f"the effect of `{call.name}`" for call in calls.calls_of(db)]
    if gaps:
        raise Obstacle(
            f"its connection has {' and '.join(gaps)}, which another connection would lack. Commit each "
            "change, and drop temporary objects after each use"
        )


@functools.cache
def _default_settings() -> frozenset[tuple[str, str]]:
    with importlib.import_module("duckdb").connect() as db:
        return frozenset(db.sql(_SETTINGS).fetchall())


def connect(path: SentPath, is_read_only: bool, settings: Settings) -> Any:
    """Return a new connection."""
    if live.is_trial.get() and not is_read_only:  # the running kernel still has the file's lock
        return importlib.import_module("duckdb").connect()
    place = Place.of(path)
    db = importlib.import_module("duckdb").connect(place.path, read_only=is_read_only)
    _places[db] = place
    return _configured(db, settings)


def connect_to(instance: memory.Instance, statements: list[tuple[str]], settings: Settings) -> Any:
    """Return a new connection to data in memory."""
    db = instance.connect()
    for (statement,) in statements:
        db.execute(statement)
    return _configured(db, settings)


def _configured(db: Any, settings: Settings) -> Any:
    present = set(db.sql(_SETTINGS).fetchall())
    for name, value in settings:
        if value is not None and (name, value) not in present:
            db.execute(f"set {name} = ?", [value])
    return remember_loaded(db)


def closed() -> Any:
    """Return a closed connection."""
    db = importlib.import_module("duckdb").connect()
    db.close()
    return db


CLIENTS.add("_duckdb:DuckDBPyConnection", Client(_reduce, _places.get, check_whole=_check_whole))
