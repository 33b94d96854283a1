"""Copies of the stores that the releases left behind.

Each release has an SQLite file, ``store.sqlite.gz``, and a dump of PostgreSQL, ``store.sql.gz``.
``content.tar.gz`` is the directory with the file's large data. None of them is ever written again: a new
release gets a folder of its own.
"""

from __future__ import annotations

import gzip
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support import postgres_server

FIRST = Path(__file__).parent
SECOND = FIRST / "6d95d64"
THIRD = FIRST / "49769ae"
FOURTH = FIRST / "fa3eebf8"
FIFTH = FIRST / "43802ecd"
SIXTH = FIRST / "cba276ff"
SEVENTH = FIRST / "29303f6c"
EIGHTH = FIRST / "6808327e"
NINTH = FIRST / "1aec0384"
_COPY = re.compile(r"^(COPY [^\n]* FROM stdin;)\n(.*?)^\\\.\n", re.MULTILINE | re.DOTALL)

runs_stored_functions = pytest.mark.skipif(
    sys.version_info[:2] != (3, 11), reason="functions by value run in the Python they are from"
)


def sqlite(release: Path, folder: Path) -> str:
    """Return the path of a copy of the release's file in `folder`."""
    path = folder / "dispatch.sqlite"
    path.write_bytes(gzip.decompress((release / "store.sqlite.gz").read_bytes()))
    if (release / "content.tar.gz").exists():
        content = folder / "dispatch.sqlite-content"
        content.mkdir()
        subprocess.run(["tar", "-xzf", release / "content.tar.gz", "-C", content], check=True)
    return str(path)


def postgres(release: Path, folder: Path) -> str:
    """Return the address of a new database with the release's dump, migrated."""
    dsn = postgres_server.shared().fresh()  # skips where there can be none
    import psycopg

    from lakeshore.planes.postgres.migrate import migrate

    rest = gzip.decompress((release / "store.sql.gz").read_bytes()).decode()
    with psycopg.connect(dsn, autocommit=True) as raw:
        while found := _COPY.search(rest):
            raw.execute(_without_commands_of_psql(rest[: found.start()]))
            with raw.cursor().copy(found[1]) as copy:
                copy.write(found[2])
            rest = rest[found.end() :]
        raw.execute(_without_commands_of_psql(rest))
    migrate(dsn, say=print)
    return dsn


def _without_commands_of_psql(dump: str) -> str:
    return "\n".join(line for line in dump.split("\n") if not line.startswith("\\"))


KINDS = (sqlite, postgres)
