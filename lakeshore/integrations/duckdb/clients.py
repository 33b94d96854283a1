"""Open a connection to a DuckDB file again.

A connection that can write locks its file against all other processes, so only its successor can open it.
"""

from __future__ import annotations

import functools
import importlib
import weakref
from typing import Any, Final

from lakeshore.cells.clients import calls
from lakeshore.cells.clients.kinds import CLIENTS, Client, loaded, remember_loaded
from lakeshore.cells.clients.places import Place, SentPath, job
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume import live
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.integrations.base import Needs

_NEEDS: Final = Needs("open a connection again", since="2.0")
"""In earlier versions, our queries would discard the rows that the user has not fetched yet."""
_OF_CONNECTION: Final = """
    select table_name from duckdb_tables() where temporary
    union all select view_name from duckdb_views() where temporary and not internal
    union all select sequence_name from duckdb_sequences() where temporary
    union all select function_name from duckdb_functions() where database_name = 'temp'
    union all select name from duckdb_variables()
    union all select name from duckdb_prepared_statements()
"""
_SETTINGS: Final = """
    select name, value from duckdb_settings()
    where name not in ('access_mode', 'temp_directory') order by name
"""

_places: Final[weakref.WeakKeyDictionary[Any, Place]] = weakref.WeakKeyDictionary()


def _reduce(db: Any, pickler: Any) -> Reduction | None:
    duckdb = importlib.import_module("duckdb")
    if _NEEDS.problem("duckdb"):
        return None
    try:
        files = db.sql("select path, readonly from duckdb_databases() where not internal").fetchall()
    except duckdb.ConnectionException:
        _places.pop(db, None)
        return closed, ()
    except duckdb.ResourceInUseException:
        raise Obstacle("it has rows that were not read yet. Read them first, as with `fetchall()`") from None
    (path, is_read_only), *attached = files
    if attached or not path:
        return None
    if not is_read_only and pickler.table.reduce_live is None:
        raise Obstacle("DuckDB lets no other process open its file, unless you connect with `read_only=True`")
    if job.folder is not None and id(db) not in loaded and pickler.table.reduce_live is None:
        return None  # a copy in the notebook would stop later jobs from opening the file for writing
    _check(db)
    settings = tuple(each for each in db.sql(_SETTINGS).fetchall() if each not in _default_settings())
    arguments = _places.setdefault(db, Place(path)).send(pickler), is_read_only, settings
    return (connect, arguments) if is_read_only else live.reduction(db, Rebuild(connect, arguments))


def _check(db: Any) -> None:
    first, second = (db.sql("select txid_current()").fetchall() for _ in range(2))
    if first == second:
        raise Obstacle("its connection has an open transaction. Call `commit()` after each change")
    for (name,) in db.sql(_OF_CONNECTION).fetchall():
        raise Obstacle(f"its connection has `{name}`, which is not in its file. Drop it after each use")
    for call in calls.calls_of(db):
        raise Obstacle(f"another connection would lack the effect of `{call.name}`")


@functools.cache
def _default_settings() -> frozenset[tuple[str, str]]:
    with importlib.import_module("duckdb").connect() as db:
        return frozenset(db.sql(_SETTINGS).fetchall())


def connect(path: SentPath, is_read_only: bool, settings: tuple[tuple[str, str], ...]) -> Any:
    """Return a new connection."""
    if live.is_trial.get() and not is_read_only:  # the running kernel still has the file's lock
        return importlib.import_module("duckdb").connect()
    place = Place.of(path)
    db = importlib.import_module("duckdb").connect(place.path, read_only=is_read_only)
    present = set(db.sql(_SETTINGS).fetchall())
    for name, value in settings:
        if value is not None and (name, value) not in present:
            db.execute(f"set {name} = ?", [value])
    _places[db] = place
    return remember_loaded(db)


def closed() -> Any:
    """Return a closed connection."""
    db = importlib.import_module("duckdb").connect()
    db.close()
    return db


CLIENTS.add("_duckdb:DuckDBPyConnection", Client(_reduce, _places.get))
