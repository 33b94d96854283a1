"""Schema 5, which a SQLite file gets only when it must store an owner or a turn.

All environments of a user share one file, and an earlier release refuses a newer schema. Migrating on opening
would therefore stop the projects that have not been upgraded, for a feature that only a lab's server uses.

Before adding schema 6, move this step to ``sqlite_migrations.sql``, and delete this module.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

import apsw

from lakeshore.planes.store import engine

VERSION: Final = 5
_FILE: Final = "sqlite_owners.sql"
_COLUMN: Final = re.compile(r"(?:\bi\.)?\b(owned_by|cancelled_by)\b")
_WITHOUT_COLUMNS: Final = {
    ", owned_by)": ")",
    ", :owner)": ")",
    ", owned_by = excluded.owned_by": "",
    " cancelled_by = :by,": "",
    " cancelled_by = NULL,": "",
    "owned_by = :owner": "FALSE",
    "owned_by AS owner": "NULL AS owner",
}
"""How the statements change that write or compare the new columns. Any other use of a column reads NULL."""


def is_applied(raw: apsw.Connection) -> bool:
    """Return whether a file has this schema. The version does not tell during `lakeshore migrate`."""
    return bool(raw.execute(engine.load(_FILE)["has_owners"]).fetchall())


def apply(raw: apsw.Connection) -> None:
    """Migrate a file if necessary, in the caller's transaction."""
    if not is_applied(raw):
        raw.execute(engine.load(_FILE)["add_owners"])
        raw.pragma("user_version", max(VERSION, raw.pragma("user_version")))


def reading_null(statement: str) -> str:
    """Return a query that selects NULL instead of the new columns."""
    return _COLUMN.sub(r"NULL AS \1", statement)


@cache
def statements(*, has_owners: bool) -> dict[str, str]:
    """Return the statements of a plane, for a file with or without this schema."""
    current = engine.load(
        "verbs.sql", "content.sql", "sqlite.sql", "sqlite_lists.sql", "space.sql", "owners.sql"
    )
    if has_owners:
        return current
    changes = {f",\n{current['new_owner']}": "", **_WITHOUT_COLUMNS}
    earlier = dict(current)
    for name, text in current.items():
        if "_by" in text:
            for old, new in changes.items():
                text = text.replace(old, new)
            earlier[name] = reading_null(text)
    return earlier | engine.load(_FILE)
