"""Recognize, create and migrate the tables of a PostgreSQL plane.

The tables are in the schema ``lakeshore``. Opening a plane creates them in an empty database, but only
`lakeshore db migrate` alters the tables of an older version. Several processes may do either at the same
time: an advisory lock serializes them, and each change is one transaction.
"""

from __future__ import annotations

from lakeshore.base.install import install_command
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.postgres import statements
from lakeshore.planes.postgres.connection import Connection, PostgresAddress
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import CLOSED, Migration, Version, closed_error

_ENGINE = "postgres"


def version_of(tx: Connection, address: PostgresAddress) -> Version:
    """Return the schema version of the database.

    Raises
    ------
    PlaneUnavailable
        If the database cannot hold a plane, or its schema requires a newer version of lakeshore.
    """
    [(has_plane, has_steps, encoding, standby)] = tx.rows("has_home", {})
    if encoding != "UTF8":
        raise PlaneUnavailable(
            f"database {address} must use the encoding UTF8, but it uses {encoding}. Create a database with "
            "createdb --encoding UTF8 --template template0."
        )
    if standby:
        raise PlaneUnavailable(f"{address} is a read-only standby. Connect to the primary.")
    newest = engine.newest(_ENGINE)
    if not has_plane:
        return Version(0, newest, engine.oldest(_ENGINE), engine.known(_ENGINE))
    [(required,)] = tx.rows("version", {})
    [(last_step,)] = tx.rows("newest_step", {}) if has_steps else [(None,)]
    oldest = int(required or 1)
    found = max(oldest, int(last_step or 1))
    if oldest == CLOSED:
        raise closed_error(str(address), "postgres_transfer.sql", tx.raw.execute)
    if oldest > newest:
        raise PlaneUnavailable(
            f"{address} was created by a newer lakeshore and has schema {found}. This database needs a "
            f"lakeshore that supports at least schema {oldest}, but the installed lakeshore supports at "
            f"most schema {newest}. Upgrade lakeshore: {install_command(upgrade=True)}"
        )
    return Version(found, newest, oldest, engine.pending(_ENGINE, found))


def make(tx: Connection, address: PostgresAddress) -> bool:
    """Create the tables in an empty database, in the caller's transaction. Return False if they exist.

    Raises
    ------
    PlaneUnavailable
        If the tables exist with an older schema version. They are not changed.
    """
    tx.rows("setting_up", {})
    version = version_of(tx, address)
    if version.found and version.pending:
        raise PlaneUnavailable(
            f"{address} has schema {version.found}, but this version of lakeshore requires schema "
            f"{version.newest}. Run: lakeshore db migrate --plane {address.shown}. Servers that run the "
            "older lakeshore keep working during the migration."
        )
    if version.found:
        return False
    tx.rows("make_home", {})
    _run(tx, engine.load("postgres_schema.sql")["schema"])
    tx.rows("set_version", {"n": version.oldest})
    for step in version.pending:
        _run(tx, step.sql)
        tx.rows("note_step", {"n": step.version, "name": step.name})
    return True


def take(tx: Connection, address: PostgresAddress, step: Migration) -> bool:
    """Apply one step as the tables' owner, in the caller's transaction. Return False if already applied.

    Raises
    ------
    psycopg.errors.LockNotAvailable
        If a table stays locked for longer than a step may block other sessions. Nothing was changed.
    """
    tx.rows("be_quick", {})
    tx.rows("setting_up", {})
    version = version_of(tx, address)
    if step not in version.pending:
        return False
    tx.rows("be_owner", {})
    _run(tx, step.sql)
    tx.rows("note_step", {"n": step.version, "name": step.name})
    if step.oldest > version.oldest:
        tx.rows("set_version", {"n": step.oldest})
    return True


def sql_for(version: Version, steps: tuple[Migration, ...]) -> str:
    """Return the SQL that creates the tables in an empty database, or migrates an older one by `steps`.

    Each step is one transaction. The owner of the tables must run the SQL.
    """
    lines, oldest = [], version.oldest
    if version.found == 0:
        lines += ["-- 1: the tables", "BEGIN;", _statement("make_home"), _statement("schema")]
        lines += [_statement("set_version").replace(":n", str(oldest)), "COMMIT;\n"]
    for step in steps:
        oldest = max(oldest, step.oldest)
        lines += [
            f"-- {step.version}: {step.name.replace('_', ' ')}",
            "BEGIN;",
            _statement("be_quick"),
            _statement("setting_up"),
            statements.converted_schema(step.sql).decode().strip(),
            _statement("note_by_hand").format(oldest=oldest, version=step.version, name=step.name),
            "COMMIT;\n",
        ]
    return "\n".join(lines)


def _statement(name: str) -> str:
    text = engine.load("postgres_schema.sql")[name]
    return statements.converted_schema(text).decode().strip()


def _run(tx: Connection, text: str) -> None:
    tx.raw.execute(statements.converted_schema(text))
