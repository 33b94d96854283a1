"""Store the blobs of a server's storage in a backup, so that the backup is a single file.

Each blob is a journal in `RESERVED`, whose ``stem`` is the blob's name. That needs no new table, so earlier
releases can open the backup, and `migrate` moves the blobs with the rest.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import apsw

from lakeshore.planes.contract import LONGEST_SPAN
from lakeshore.planes.sqlite.connection import sync_fully
from lakeshore.planes.store import engine

BLOB_PREFIX: Final = "backup-blob"
"""The id of a blob's journal is this, a hyphen and the name."""
_FRAME_BYTES: Final = 64 * 1024
"""SQLite reads a whole frame to compare its key, so large frames are slow."""


class BlobWriter:
    """Adds blobs to the draft of a backup."""

    def __init__(self, raw: apsw.Connection) -> None:
        self._raw = raw
        self._sql = engine.load("sqlite_backup.sql")

    def put(self, name: str, parts: Iterable[bytes]) -> None:
        """Store a blob. If `parts` raises, the draft stays as it was."""
        journal = {"ns": engine.RESERVED, "id": f"{BLOB_PREFIX}-{name}"}
        starts = ((part, start) for part in parts for start in range(0, len(part), _FRAME_BYTES))
        with self._raw:
            self._raw.execute(self._sql["drop_blob"], journal)
            self._raw.execute(
                self._sql["open_blob"], {**journal, "stem": name, "until": time.time() + LONGEST_SPAN}
            )
            jid = self._raw.last_insert_rowid()
            for seq, (part, start) in enumerate(starts):
                frame = {"jid": jid, "seq": seq, "body": part[start : start + _FRAME_BYTES]}
                self._raw.execute(self._sql["put_blob_part"], frame)


@contextlib.contextmanager
def writing_blobs(draft: Path) -> Iterator[BlobWriter]:
    """Open the draft of a backup, and commit its new blobs after the block."""
    with contextlib.closing(apsw.Connection(str(draft), flags=apsw.SQLITE_OPEN_READWRITE)) as raw:
        sync_fully(raw)
        with raw:
            yield BlobWriter(raw)
