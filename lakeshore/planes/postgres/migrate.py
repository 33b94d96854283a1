"""`lakeshore db` for PostgreSQL: report the schema version and migrate the schema.

A migration step waits only briefly for a table lock, because other sessions queue behind it, and is then
retried. Each step is one transaction, so an interrupted migration can be resumed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import TypeVar

import psycopg
from psycopg import errors

from lakeshore.base.retry import JITTER
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.postgres import connection, schema
from lakeshore.planes.postgres.connection import (
    Connection,
    Database,
    PostgresAddress,
    database_errors,
)
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import RECENT_SECONDS, WORKER_COLUMNS, Migration, Say, Standing, named

T = TypeVar("T")
PATIENCE = 600.0
"""The number of seconds for which a step is retried while its tables are locked."""
_PAUSE = (0.5, 2.0)


def standing(dsn: str) -> Standing:
    """Return the schema version, recent workers and sessions of a database, without changing it.

    Raises
    ------
    PlaneUnavailable
        If the database cannot be reached, is a standby, or has a schema that this version does not support.
    """
    with _connected(dsn) as (tx, address):
        version = schema.version_of(tx, address)
        recent = {"cut": time.time() - RECENT_SECONDS}
        workers = tx.rows("recent_workers", recent) if version.found else []
        sessions = tx.rows("sessions", {})
    return Standing(
        address.shown,
        *version,
        named(WORKER_COLUMNS, workers),
        named("role application from sessions since", sessions),
    )


def sql(dsn: str, *, to: int | None = None) -> str:
    """Return the SQL that `migrate` would run.

    Raises
    ------
    PlaneUnavailable
        For the same reasons as `standing`.
    ValueError
        If `to` is not a known schema version.
    """
    with _connected(dsn) as (tx, address):
        version = schema.version_of(tx, address)
    return schema.sql_for(version, engine.up_to(version.pending, to, version.newest))


def migrate(dsn: str, *, say: Say, patience: float = PATIENCE) -> list[Migration]:
    """Create the tables in an empty database, or migrate an older schema, and return the steps taken.

    For an empty database, the result is a single step named `engine.MADE`.

    Parameters
    ----------
    say : callable
        Called with a line of progress text for each step.
    patience : float
        The number of seconds for which a step is retried while its tables are locked.

    Raises
    ------
    PlaneUnavailable
        For the same reasons as `standing`, or if the role lacks a privilege or the tables stay locked.
        Steps that were already completed remain in effect.
    """
    taken = []
    with _connected(dsn) as (tx, address):
        version = schema.version_of(tx, address)
        if version.found == 0:
            say(f"creating the tables (schema version {version.newest})")
            if _transact(tx, lambda: schema.make(tx, address)):
                return [Migration(version.newest, engine.MADE, "")]
            say("another process has already created the tables")
            return []
        for step in version.pending:
            say(f"{step.version}: {step.name.replace('_', ' ')}")
            if _take(tx, address, step, say, patience):
                taken.append(step)
            else:
                say(f"{step.version}: already applied by another process")
    return taken


def _take(tx: Connection, address: PostgresAddress, step: Migration, say: Say, patience: float) -> bool:
    end = time.monotonic() + patience
    while True:
        try:
            return _transact(tx, lambda: schema.take(tx, address, step))
        except (errors.LockNotAvailable, errors.DeadlockDetected) as error:
            if time.monotonic() > end:
                raise PlaneUnavailable(
                    f"migrate: step {step.version} was not applied to {address}. The step needs to change "
                    f"some tables, but they were still in use after {patience:g} s. Look for long "
                    "transactions in pg_stat_activity, then run the command again."
                ) from error
            say(f"{step.version}: the tables are in use; retrying")
            time.sleep(JITTER.uniform(*_PAUSE))


def _transact(tx: Connection, work: Callable[[], T]) -> T:
    tx.begin(making=True)
    try:
        answer = work()
    except BaseException:
        tx.roll_back()
        raise
    tx.commit()
    return answer


@contextmanager
def _connected(dsn: str) -> Iterator[tuple[Connection, PostgresAddress]]:
    """Open one connection for the block, and convert psycopg errors to `PlaneUnavailable`."""
    address = connection.read_address(dsn)
    with closing(Database(address)) as database, database_errors(address):
        database.check()
        with database.connection(writing=True) as tx:
            # No response timeout, because a step may read a whole table. Keepalives detect a lost server.
            tx.raw.wait = partial(psycopg.Connection.wait, tx.raw)  # type: ignore[method-assign]
            yield tx, address
