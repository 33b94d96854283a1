"""The statements of the PostgreSQL plane, from verbs.sql and its own files, converted for psycopg.

Each parameter has the same type in all statements. Table names are qualified with their schema, because the
search_path is unreliable behind a pooler. All times come from the database. ``now`` is its clock, and
``until``, ``not_before`` and ``cut`` are its clock plus their offset from ``asked``, which is this process's
estimate of that clock. Values and names are never interpolated into a statement.
"""

from __future__ import annotations

import re
from functools import cache

from lakeshore.planes.store import engine

_TYPES = {
    **dict.fromkeys(("seq", "fence", "n", "jid", "since", "last", "keep", "pid"), "bigint"),
    **dict.fromkeys(("limit", "first", "before", "window", "skipped"), "bigint"),
    **dict.fromkeys(("max_bytes", "most", "size", "start"), "bigint"),
    **dict.fromkeys(("priority", "temperature", "from_priority", "lapsed_since"), "float8"),
    **dict.fromkeys(("delay", "per_minute", "next_at", "due", "interrupted_at"), "float8"),
    **dict.fromkeys(("any_ending", "succeeded", "paused", "running", "overlap", "held"), "bigint"),
    "from_seq": "bigint",
    **dict.fromkeys(("envelope", "result", "body", "piece", "pair", "argument", "args"), "bytea"),
    **dict.fromkeys(("priority_each", "not_before_each"), "float8[]"),
    **dict.fromkeys(("id_each", "key_each", "parent_each", "owner_each"), "text[]"),
    **dict.fromkeys(("envelope_each", "result_each"), "bytea[]"),
    "fence_each": "bigint[]",
    "asked": "float8",
}
_NOW = ("now", "mono")
_DISTANT = ("until", "not_before", "cut")
_PARAMETER = re.compile(r"(?<![:\w]):([a-z_]+)")
_COMMENT = re.compile(r"--[^\n]*\n?")
_TABLE = re.compile(
    r"(?<![:\w.])(invocation|payload|journal|frame|worker|dependency|queue_limit|schedule|tag"
    r"|name_limit|job_name|owner_turn|content|content_use|content_piece|schema_version|span|exponent)\b"
)


_GUARD = re.compile(r"(AND id = :id\s+AND state) (?:= ('running')|IN \(('failed', 'cancelled')\))")
_GUARDED = r"\1 IN (\2\3, '')"
"""Rules out the indexes of running and of finished rows, so that a row is looked up by its id.

On a table that seems small, the planner would prefer such an index, and then scan all of it.
"""


@cache
def load(*, writing: bool) -> dict[str, bytes]:
    """Return the statements by name, for a write transaction or a read."""
    own = ("schema", "lists", "journals", "session")
    files = (
        "verbs.sql",
        "content.sql",
        "postgres.sql",
        *(f"postgres_{name}.sql" for name in own),
        "space.sql",
        "owners.sql",
        "postgres_turns.sql",
        *(("postgres_locks.sql",) if writing else ()),
    )
    return {name: _converted(text) for name, text in engine.load(*files).items()}


def converted_schema(text: str) -> bytes:
    """Qualify the table names in statements that have no parameters."""
    return _qualified(text).encode()


def _converted(text: str) -> bytes:
    text = _GUARD.sub(_GUARDED, text).replace("UPDATE OR FAIL", "UPDATE")
    return _PARAMETER.sub(_parameter, _qualified(text).replace("%", "%%")).rstrip().rstrip(";").encode()


def _qualified(text: str) -> str:
    return _TABLE.sub(r"lakeshore.\1", _COMMENT.sub("", text))


def _parameter(match: re.Match[str]) -> str:
    name = match[1]
    if name in _NOW:
        return _clock()
    if name in _DISTANT:
        return f"({_clock()} + (%({name})s::float8 - %(asked)s::float8))"
    return f"%({name})s::{_TYPES.get(name, 'text')}"


@cache
def _clock() -> str:
    """Return the clock as a subquery, which is evaluated once per statement and can bound an index scan."""
    return f"({_qualified(engine.load('verbs.sql', 'postgres.sql')['clock']).strip().rstrip(';')})"
