"""The table in which a backup has the blobs of a server's storage, so that the backup is a single file.

The table is no part of the schema. Earlier releases take it for that of another program, and leave it alone.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import apsw

from lakeshore.planes.sqlite.connection import Connection, sync_fully
from lakeshore.planes.store import engine
from lakeshore.planes.store.base import StoreBase


class BlobWriter:
    """Adds blobs to the draft of a backup."""

    def __init__(self, raw: apsw.Connection) -> None:
        self._raw = raw
        self._sql = engine.load("sqlite_backup.sql")

    def put(self, name: str, parts: Iterable[bytes]) -> None:
        """Store a blob. If `parts` raises, the draft stays as it was."""
        with self._raw:
            self._raw.execute(self._sql["create_blobs"])
            self._raw.execute(self._sql["drop_blob"], {"name": name})
            for n, body in enumerate(itertools.chain([b""], parts)):  # an empty blob needs a row too
                self._raw.execute(self._sql["put_blob_part"], {"name": name, "n": n, "body": body})


@contextlib.contextmanager
def writing_blobs(draft: Path) -> Iterator[BlobWriter]:
    """Open the draft of a backup, and commit its new blobs after the block."""
    with contextlib.closing(apsw.Connection(str(draft), flags=apsw.SQLITE_OPEN_READWRITE)) as raw:
        sync_fully(raw)
        with raw:
            yield BlobWriter(raw)


class RestoredBlobs:
    """The blobs in a SQLite store that is a restored backup."""

    def __init__(self, store: StoreBase) -> None:
        self._store = store
        self._sql = engine.load("sqlite_backup.sql")

    def _run(self, tx: engine.Transaction, statement: str, params: dict[str, Any]) -> list[Any]:
        return cast(Connection, tx).execute(self._sql[statement], params).fetchall()

    def _column(self, statement: str, params: dict[str, Any]) -> list[Any]:
        return [row[0] for row in self._store._read(lambda tx: self._run(tx, statement, params))]

    def exist(self) -> bool:
        """Return whether the store has any."""
        return self._store.path is not None and bool(self._column("has_blobs", {}))

    def names(self) -> list[str]:
        """Return their names in alphabetical order."""
        return self._column("blob_names", {})

    def parts(self, name: str) -> Iterator[bytes]:
        """Yield the bytes of a blob."""
        n = 0
        while bodies := self._column("blob_part", {"name": name, "n": n}):
            yield bodies[0]
            n += 1

    def drop(self) -> None:
        """Delete all blobs."""
        self._store._write(lambda tx: self._run(tx, "drop_blobs", {}))
