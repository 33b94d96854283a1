"""`lakeshore db` for SQLite: report the schema version and migrate the schema.

Opening the file as a plane also migrates it, in one transaction, but does not keep a backup.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import apsw

from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.sqlite import schema
from lakeshore.planes.sqlite.files import make_private
from lakeshore.planes.sqlite.plane import Dispatch
from lakeshore.planes.store import engine
from lakeshore.planes.store.engine import RECENT_SECONDS, WORKER_COLUMNS, Migration, Say, Standing, named


def standing(path: Path) -> Standing:
    """Return the schema version and the recent workers of a file, without changing it.

    Raises
    ------
    PlaneUnavailable
        If the file cannot be read, is not a lakeshore database, or has a newer schema.
    """
    version = schema.version_of(path)
    now = time.time()
    recent = {"now": now, "cut": now - RECENT_SECONDS}
    with schema.reading(path) as raw:
        workers = named(
            WORKER_COLUMNS, raw.execute(engine.load("sqlite_admin.sql")["recent_workers"], recent)
        )
    return Standing(str(path), *version, workers, None)


def sql(path: Path, *, to: int | None = None) -> str:
    """Return the SQL that `migrate` would run.

    Raises
    ------
    PlaneUnavailable
        For the same reasons as `standing`.
    ValueError
        If `to` is not a known schema version.
    """
    version = schema.version_of(path)
    return schema.sql_of(engine.up_to(version.pending, to, version.newest))


def migrate(path: Path, *, say: Say) -> list[Migration]:
    """Write a backup next to a file, migrate the file, and return the steps taken.

    Raises
    ------
    PlaneUnavailable
        For the same reasons as `standing`, or if a step or the backup fails. The file is then unchanged.
    """
    steps = schema.version_of(path).pending
    if steps:
        copy = path.with_name(f"{path.name}-before-{steps[-1].version}-{time.strftime('%Y%m%dT%H%M%S')}")
        _copy(path, copy)
        say(f"saved a backup to {str(copy)!r}")
        for step in steps:
            say(f"{step.version}: {step.name.replace('_', ' ')}")
    Dispatch(path).close()
    return list(steps)


def _copy(path: Path, target: Path) -> None:
    """Copy a consistent snapshot of the file. Other processes may write to it meanwhile."""
    make_private(target)
    try:
        # VACUUM INTO would rebuild other programs' indexes, which may need their collations or functions.
        with schema.reading(path) as raw, closing(apsw.Connection(str(target))) as copy:
            with copy.backup("main", raw, "main") as copying:
                copying.step()
            copy.pragma("journal_mode", "delete")  # a single file; a plane turns WAL on again
    except PlaneUnavailable:
        target.unlink(missing_ok=True)
        raise
