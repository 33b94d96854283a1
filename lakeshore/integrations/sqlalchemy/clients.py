"""Create an engine again from its recorded calls, and its connections if they have no state."""

from __future__ import annotations

import functools
import importlib
import io
from typing import Any

from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait
from lakeshore.cells.clients import calls, kinds, sqlite
from lakeshore.cells.clients.calls import Recorded
from lakeshore.cells.clients.kinds import CLIENTS, Client, remember_loaded
from lakeshore.cells.clients.places import Place, SentPath
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.integrations.sqlalchemy.settings import PLACE, follow


def _place_of(engine: Any) -> Place | None:
    return getattr(engine, PLACE, None)


def _idle_connections(engine: Any) -> list[Any]:
    """Return the driver's connections in the pool of an engine for a file."""
    queue = getattr(engine.pool, "_pool", None) if _place_of(engine) else None
    return [each.dbapi_connection for each in list(getattr(queue, "queue", ())) if each.dbapi_connection]


def _reduce_engine(engine: Any, pickler: Any) -> Reduction:
    made = calls.calls_of(engine)
    place = _place_of(engine)
    if not made or made[0].name != "create_engine":
        raise calls.unrecorded("engine")
    if place is None and (engine.name == "sqlite" or has_trait(engine.name, Trait.IS_FILE_DATABASE)):
        raise Obstacle("its database is in memory, or is not named by a plain path")
    for db in _idle_connections(engine):
        sqlite.check(db, pickler)
    options = tuple(engine.get_execution_options().items())
    return new_engine, (
        made,
        calls.calls_of(engine.pool),
        place and place.send(pickler),
        options,
        engine.echo,
    )


def new_engine(
    made: tuple[Recorded, ...], of_pool: tuple[Recorded, ...], path: SentPath | None, options: Any, echo: Any
) -> Any:
    """Return an engine that has not connected yet."""
    sqlalchemy = importlib.import_module("sqlalchemy")
    creation, *listeners = made
    url = sqlalchemy.engine.make_url(*creation.args)
    place = path and Place.of(path, may_be_new=True)
    engine = sqlalchemy.create_engine(
        url.set(database=place.path) if place else url, **dict(creation.keywords)
    )
    vars(engine)[PLACE] = place
    follow(engine)
    if place is not None:
        sqlalchemy.event.listen(engine, "do_connect", functools.partial(_connect_at, place))
    engine.update_execution_options(**dict(options))
    engine.echo = echo
    for target, changes in ((engine, listeners), (engine.pool, of_pool)):
        for call in changes:
            call._replace(args=(target, *call.args)).repeat(sqlalchemy.event)
    calls.adopt(engine, made)
    return remember_loaded(engine)


def _connect_at(place: Place, _dialect: object, _record: object, arguments: list[Any], _: object) -> None:
    arguments[0] = place.path  # a later job may run in another copy of the directory


def _settle(engine: Any) -> None:
    for db in _idle_connections(engine):
        sqlite.checkpoint(db)


def _refresh(engine: Any) -> None:
    for db in _idle_connections(engine):
        sqlite.refresh(db)


def _reduce_connection(connection: Any, pickler: Any) -> Reduction:
    if connection.closed:
        return closed_connection, (type(connection), connection.engine)
    if _place_of(connection.engine) is None:
        raise Obstacle("its session on the server cannot be copied. Call `engine.connect()` for each use")
    db = connection.connection.dbapi_connection
    sqlite.check(db, pickler)
    options = tuple(connection.get_execution_options().items())
    return new_connection, (connection.engine, options, sqlite.pragmas_of(db))


def new_connection(engine: Any, options: sqlite.Pairs, pragmas: sqlite.Pairs) -> Any:
    """Return a connection to a file."""
    connection = engine.connect().execution_options(**dict(options))
    sqlite.set_pragmas(connection.connection.dbapi_connection, pragmas)
    return kinds.add_received(connection)


def closed_connection(kind: Any, engine: Any) -> Any:
    """Return a closed connection, without asking a server for one."""
    connection = kind(engine, connection=io.BytesIO(), _has_events=False)
    connection.close()
    return connection


def _driver_of(connection: Any) -> Any:
    return None if connection.closed else connection.connection.dbapi_connection


def _refuse_transaction(transaction: Any, _: object) -> None:
    if transaction.is_active:
        raise Obstacle("it is an open transaction. Commit it after each change")


def _refuse_session(*_: object) -> None:
    raise Obstacle("a session of SQLAlchemy has objects and a transaction that cannot be copied")


def _is_remote(engine: Any) -> bool:
    return _place_of(engine) is None


CLIENTS.add(
    "sqlalchemy:Engine",
    Client(_reduce_engine, _place_of, _settle, lambda engine: engine.dispose(), _refresh, _is_remote),
)
CLIENTS.add("sqlalchemy.engine:Connection", Client(_reduce_connection))
kinds.DRIVERS.add("sqlalchemy.engine:Connection", _driver_of)
CLIENTS.add("sqlalchemy.orm:Session", Client(_refuse_session))
CLIENTS.add("sqlalchemy.engine:Transaction", Client(_refuse_transaction))
