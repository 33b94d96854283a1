"""Store the content of a SQLite plane as rows in its backup, so that the backup is a single file.

A prune or a newer checkpoint may delete a file that the snapshot needs. The files are therefore opened right
after the snapshot is taken, which keeps them readable. If a file is missing anyway, the backup starts over.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, Protocol, TypeVar

import apsw

from lakeshore.planes.sqlite.connection import Connection
from lakeshore.planes.sqlite.content_rows import Piece, are_sound, has_sound_file, open_file, pieces_of
from lakeshore.planes.store import content_health, engine
from lakeshore.wire.content import size_of

T = TypeVar("T")
_MOST_OPEN: Final = 4096


class SqliteStore(Protocol):
    """The parts of `Dispatch` that backups and health checks use."""

    @property
    def path(self) -> Path | None:
        """The database file, or None for an in-memory plane."""

    def _read(self, work: Callable[[engine.Transaction], T]) -> T:
        """Run `work` on a connection for reading."""

    def _content_root(self) -> Path:
        """Return the directory of the content files."""


class Outdated(Exception):
    """Content that the snapshot needs was deleted after the snapshot was taken."""


class BackupContent:
    """The content that one snapshot of a plane needs."""

    def __init__(self, plane: SqliteStore) -> None:
        self._plane = plane
        self._sql = engine.load("content.sql", "content_health.sql", "sqlite_backup.sql")
        self._needed: list[tuple[str, str]] = []
        self._unconfirmed: set[tuple[str, str]] = set()
        self._opened: dict[tuple[str, str], BinaryIO | None] = {}

    @property
    def size(self) -> int:
        """The total size of the content in bytes."""
        return sum(size_of(name) for _, name in self._needed)

    def open(self, snapshot: Connection) -> None:
        """List the content that a snapshot needs, and open the files that are likely to be deleted first."""
        rows = snapshot.query(self._sql["needed"], {})
        self._needed = [(row.ns, row.name) for row in rows]
        self._unconfirmed = {(row.ns, row.name) for row in rows if not row.stored}
        descriptors = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else 512
        for ns, name in self._needed[: min(_MOST_OPEN, descriptors // 4)]:
            self._opened[ns, name] = open_file(self._plane._content_root(), ns, name)

    def close(self) -> None:
        """Close the files."""
        for file in self._opened.values():
            if file is not None:
                file.close()

    def add_to(self, part: Path, advance: Callable[[int], object]) -> list[str]:
        """Add the content to the copy, and describe the content that is missing or damaged in the plane.

        `advance` is called with the number of bytes copied so far.

        Raises
        ------
        Outdated
            If the snapshot must be taken again.
        """
        copy = Connection(part, self._sql, "FULL")
        with contextlib.closing(copy.raw):
            copy.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
            copy.execute("BEGIN")
            copy.rows("forget_unused", {})
            lost = []
            done = 0
            for ns, name in self._needed:
                is_added = self._add(copy, ns, name, lambda at, done=done: advance(done + at))  # type: ignore[misc]
                if is_added:
                    copy.rows("mark_received", {"ns": ns, "name": name})
                elif content_health.is_needed(copy.rows, ns, name):
                    lost.append((ns, name))
                done += size_of(name)
                advance(done)
            copy.execute("COMMIT")
            return [content_health.describe(copy.rows, ns, name) for ns, name in lost]

    def _add(self, copy: Connection, ns: str, name: str, advance: Callable[[int], object]) -> bool:
        """Store one content as rows in the copy. If it is missing or damaged, store none and return False."""
        params = {"ns": ns, "name": name}
        if are_sound(name, copy.execute(self._sql["pieces"], params)):  # the plane is itself a backup
            return True
        copy.rows("drop_pieces", params)

        def written(file: BinaryIO) -> Iterator[Piece]:
            for start, body in pieces_of(file):
                copy.rows("put_piece", {**params, "start": start, "body": body})
                advance(start)
                yield start, body

        file = self._opened.pop((ns, name), None) or self._open_now(ns, name)
        if file is None:
            return False
        with file:
            if are_sound(name, written(file)):
                return True
        copy.rows("drop_pieces", params)
        has_sound_file(self._plane._content_root(), ns, name)  # this records the damage
        return False

    def _open_now(self, ns: str, name: str) -> BinaryIO | None:
        """Open a content file. Return None if the plane itself has lost it."""
        root = self._plane._content_root()
        if file := open_file(root, ns, name):
            return file
        if (ns, name) in self._unconfirmed:  # its upload had not finished when the snapshot was taken
            return None

        def is_kept(tx: engine.Transaction) -> bool:
            assert isinstance(tx, Connection)
            return bool(tx.execute(self._sql["is_kept"], {"ns": ns, "name": name}).fetchall())

        if not self._plane._read(is_kept):
            raise Outdated
        return open_file(root, ns, name)  # it may have been deleted and stored again
