"""Recognize, create and migrate the schema of a SQLite plane.

A database that belongs to another program is never written to. Another program may add its own objects to a
plane's file, as dreamlake-lakeshore does. An older schema is migrated in one transaction when the plane is
opened.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import apsw

from lakeshore.base.install import install_command
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.sqlite.connection import unavailable
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import CLOSED, Migration, Version, closed_error

APPLICATION_ID = 0x6C6B7368
"""The bytes ``"lksh"``, which identify a plane in the file header."""
_ENGINE = "sqlite"
_LEGACY_TABLES = "SELECT count(*) FROM sqlite_schema WHERE name IN ('invocations', 'frames')"
"""dreamlake-lakeshore creates these two tables, and its default file has the same path as lakeshore's."""


def statements() -> dict[str, str]:
    """Return the statements of a plane."""
    return engine.load(
        "verbs.sql", "content.sql", "sqlite.sql", "sqlite_lists.sql", "space.sql", "owners.sql"
    )


@functools.cache
def tables_of_schema() -> frozenset[tuple[Any, ...]]:
    """Return the type, name and SQL of each object in a newly created file."""
    with closing(apsw.Connection(":memory:")) as raw:
        _create(raw)
        return _normalized(raw.execute(engine.load("sqlite.sql")["tables"]))


def _create(raw: apsw.Connection) -> None:
    raw.execute(engine.load("sqlite.sql")["schema"])
    for step in engine.known(_ENGINE):
        raw.execute(step.sql)


def _normalized(rows: Iterable[tuple[Any, ...]]) -> frozenset[tuple[Any, ...]]:
    """Return the type, name and SQL of each object, without the quotes that SQLite adds on a rename."""
    return frozenset(
        (kind, name, text and " ".join(text.replace('"', "").split())) for kind, name, text in rows
    )


def _has_schema(raw: apsw.Connection, expected: frozenset[tuple[Any, ...]]) -> bool:
    """Return whether a file has the expected objects, and no other object that changes their behavior.

    A trigger or a unique index on a plane's table changes what a write does. An ordinary index does not,
    and neither do another program's tables and views.
    """
    tables = [name for kind, name, _ in expected if kind == "table"]
    names = [name for _, name, _ in expected]
    statement = engine.load("sqlite_objects.sql")["objects_on_tables"]
    rows = raw.execute(statement, {"tables": json.dumps(tables), "names": json.dumps(names)})
    return _normalized(rows) == expected


def is_plane(raw: apsw.Connection, path: Path | None) -> bool:
    """Return True if the file is a plane, and False if it is empty.

    Raises
    ------
    PlaneUnavailable
        If the file belongs to another program, has a newer schema, was altered, or was migrated elsewhere.
    """
    if raw.pragma("application_id") == APPLICATION_ID:
        version, newest = raw.pragma("user_version"), engine.newest(_ENGINE)
        if version == CLOSED:
            raise closed_error(repr(str(path)), "sqlite_transfer.sql", raw.execute)
        if version > newest:
            raise PlaneUnavailable(
                f"{str(path)!r} was created by a newer lakeshore. The file has schema {version}, but the "
                f"installed lakeshore only supports up to schema {newest}. Upgrade: "
                f"{install_command(upgrade=True)}"
            )
        if version == newest and not _has_schema(raw, tables_of_schema()):
            raise PlaneUnavailable(
                f"lakeshore's tables in {str(path)!r} do not match schema {version}. Either their columns, "
                "indexes or triggers were altered, or the file was created by a development version before "
                "the first release. Restore a backup, or rename the file so that lakeshore creates a new one."
            )
        return True
    if raw.pragma("application_id") != 0 or raw.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall():
        _keep_wal(raw)
        raise _foreign(raw, path)
    return False


def _keep_wal(raw: apsw.Connection) -> None:
    """Keep a connection from copying another program's WAL into the file when it closes."""
    with suppress(OSError):
        if Path(raw.filename_wal).stat().st_size:  # this connection has created an empty one, and removes it
            raw.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)


def _foreign(raw: apsw.Connection, path: Path | None) -> PlaneUnavailable:
    if raw.execute(_LEGACY_TABLES).get == 2:
        return PlaneUnavailable(
            f"{str(path)!r} was created by another program, dreamlake-lakeshore, whose jobs lakeshore cannot "
            "read. The file was left unchanged. Set LAKESHORE_HOME to another directory for lakeshore, or "
            "rename the file if you no longer use dreamlake-lakeshore."
        )
    return PlaneUnavailable(
        f"{str(path)!r} is another program's database. It was left unchanged. Choose another file."
    )


def make(raw: apsw.Connection, path: Path | None) -> None:
    """Create the schema in an empty file, or migrate an older schema, in the caller's transaction.

    Raises
    ------
    PlaneUnavailable
        If the file is not a plane (see `is_plane`), or its tables do not match its schema version.
    """
    if not is_plane(raw, path):
        _create(raw)
        raw.pragma("application_id", APPLICATION_ID)
        raw.pragma("user_version", engine.newest(_ENGINE))
        return
    version = raw.pragma("user_version")
    steps = engine.pending(_ENGINE, version)
    if not steps:
        return
    try:
        for step in steps:
            raw.execute(step.sql)
            raw.pragma("user_version", step.version)
    except (apsw.SQLError, apsw.ConstraintError) as error:
        raise _cannot(path, version, str(error)) from error
    if not _has_schema(raw, tables_of_schema()):
        raise _cannot(path, version, "the migrated tables do not match the newest schema")


def _cannot(path: Path | None, version: int, why: str) -> PlaneUnavailable:
    return PlaneUnavailable(
        f"{str(path)!r} cannot be migrated from schema {version} ({why}). Nothing was changed. If another "
        "program has added a table or an index with a name that lakeshore needs, rename that object. "
        "Otherwise, the file was altered. Restore a backup, or move the file away so that a new one is "
        "created."
    )


@contextmanager
def reading(path: Path) -> Iterator[apsw.Connection]:
    """Open a file read-only for the block, and convert SQLite's errors to `PlaneUnavailable`."""
    try:
        with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as raw:
            yield raw
    except apsw.Error as error:
        raise unavailable(path, error) from error


def version_of(path: Path) -> Version:
    """Return the schema version of a plane's file, without changing it.

    Raises
    ------
    PlaneUnavailable
        If the file is missing, cannot be read, or is not a plane.
    """
    if path.exists() and not path.is_file():
        raise PlaneUnavailable(f"{str(path)!r} is not a file. Give the path of a SQLite file.")
    with reading(path) as raw:
        if not is_plane(raw, path):
            raise PlaneUnavailable(
                f"{str(path)!r} is empty, so it has no schema version yet. lakeshore creates the tables "
                "the first time that it opens the file to store jobs."
            )
        found = raw.pragma("user_version")
    return Version(found, engine.newest(_ENGINE), found, engine.pending(_ENGINE, found))


def sql_of(steps: tuple[Migration, ...]) -> str:
    """Return the SQL of these steps as one transaction, or an empty string if there are no steps."""
    if not steps:
        return ""
    taken = "".join(f"-- {s.version}: {s.name}\n{s.sql}\nPRAGMA user_version = {s.version};\n" for s in steps)
    return f"BEGIN IMMEDIATE;\n{taken}COMMIT;\n"
