"""Return a cell's databases to their state at the snapshot. Otherwise, start again or stop."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypedDict

from lakeshore.base.patching import Patches
from lakeshore.cells.clients import cursors, kinds, places, sqlite
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.files import set_aside
from lakeshore.cells.resume.files.paths import shown, size_of, target_of, version_of
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.errors import DispatchError
from lakeshore.tracking import accesses

_AT_START: Final = "databases"
_MOST_BYTES: Final = 256 << 20
_MOST_EARLY_BYTES: Final = 32 << 20
"""The limit for a copy before the first snapshot, which most cells never need."""
_EXECUTING: Final = ("execute", "executemany", "executescript")
_ENDING: Final = ("commit", "rollback", "close", "__exit__")
_ONLY_READS: Final = re.compile(r"(?i)\s*select\b[^;]*;?\s*\Z")
_ADDS_ROWS: Final = re.compile(r"(?is)\s*insert\s+into\b(?!.*\bon\s+(conflict|duplicate)\b)")
_CLEARS: Final = re.compile(r"(?i)\s*(drop|delete|truncate)\s")
_FAILURES: Final = (OSError, sqlite3.Error)


class _Facts(TypedDict):
    """The open databases.

    Attributes
    ----------
    folder : str
        The directory of the copies that are made from now on.
    times : dict
        The time at which each file was last changed.
    own : list of str
        The files to which the cell itself has connected.
    """

    folder: str
    times: dict[str, int]
    own: list[str]
    has_server: bool


def open_databases() -> set[str]:
    """Return the files of the open connections."""
    found = (kind.database(client) for client, kind in kinds.with_kinds())
    return {target_of(place.path) for place in found if place is not None}


class Databases(Aspect):
    """The databases that the cell may write to."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._commits = Commits(session.sink.remember)
        self._earlier = kinds.known.copy()
        self._own: set[str] = set()
        self._next_folder = Path()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the cell's commits."""
        with self._commits.watching():
            yield
        if not self.session.cell["may_retry"]:
            self._commits.discard()

    def start(self) -> None:
        """Undo what earlier attempts have committed through the connections of the notebook."""
        facts = self.facts() if kinds.known and places.job.folder is not None else None
        if facts is None or not (facts["times"] or facts["has_server"]):
            return
        sink = self.session.sink
        earlier = [each[_AT_START] for each in sink.remembered() if type(each) is dict and _AT_START in each]
        if earlier:
            facts = earlier[0]
            self._name(self._undo(facts), facts)
        else:
            sink.remember({_AT_START: facts})
        paths = facts["times"]
        self._commits.begin(Path(facts["folder"]), lambda path: _MOST_EARLY_BYTES if path in paths else 0)

    def facts(self) -> _Facts:
        """Describe the open databases."""
        has_server = False
        for client, kind in kinds.with_kinds():
            has_server |= kind.has_database_server(client)
            if id(client) in self._earlier:
                continue
            if kind.has_database_server(client):
                raise Obstacle(
                    "the cell has connected to a database server, whose changes cannot be undone. If "
                    "repeating them does no harm, create the engine in an earlier cell"
                )
            if place := kind.database(client):
                self._own.add(target_of(place.path))
        self._next_folder = (
            set_aside.backup_folder_of(self.session.job or "unnamed") / f"databases-{time.time_ns()}"
        )
        times = {path: modified_ns(path) for path in open_databases()}
        return _Facts(folder=str(self._next_folder), times=times, own=list(self._own), has_server=has_server)

    def stored(self) -> None:
        """Start new copies."""
        self._commits.begin(self._next_folder, lambda _: _MOST_BYTES)

    def prepare(self, facts: _Facts) -> None:
        """Undo the commits since the snapshot."""
        self._own = set(facts["own"])
        changed = self._undo(facts)
        for path in changed:
            # A cell that connects usually prepares its tables too. An older file is a new copy on a host.
            if path in self._own or modified_ns(path) < facts["times"][path]:
                raise CannotResume(f"the database {shown([path])} has changed, and could not be restored")
        self._name(changed, facts)
        self._commits.begin(Path(facts["folder"]), lambda _: _MOST_BYTES)

    def restore(self, objects: None) -> None:
        """Learn which connections the snapshot had. Its facts say which of them are the cell's own."""
        self._earlier = kinds.known.copy()

    def _undo(self, facts: _Facts) -> list[str]:
        """Return the files that still differ afterwards."""
        with SetAside(self.session) as aside:
            undo_commits(Path(facts["folder"]), aside)
        return [path for path, before_ns in facts["times"].items() if modified_ns(path) != before_ns]

    def _name(self, changed: list[str], facts: _Facts) -> None:
        sink, folder = self.session.sink, facts["folder"]
        added: set[str] = set()
        for each in sink.remembered():
            if type(each) is dict and folder in each:
                added = set() if each[folder] is None else added | {each[folder]}
        if added & {*changed, kinds.SERVER}:
            sink.remember({folder: None})  # whoever continues the job has decided
            where = shown(sorted(added.intersection(changed))) or kinds.SERVER
            self.session.stop(f"it would insert rows into {where} again, which could not be taken back")
        if changed or facts["has_server"]:
            self.session.note(
                f"the database {shown(changed) if changed else 'on the server'} could not be restored, so "
                "any rows that the repeated part of the cell had committed may be there twice. To prevent "
                "that, give the table a unique key, and skip or replace existing rows"
            )


# Undo a lost attempt's commits to a SQLite file, provided that nobody else has committed to it. A file is
# copied before the cell first writes to it. After each of the cell's commits, the copy gets the file's time.
# Any other commit deletes the copy, or leaves the file with another time.


def modified_ns(path: str) -> int:
    """Return the time of the last change to a database or to its log, or 0 if it has no data."""
    versions = (version_of(path + suffix) for suffix in ("", "-wal", ".wal"))
    return max((each.modified_ns for each in versions if each and each.size_bytes), default=0)


class Commits:
    """The commits since a snapshot, or since the start of a cell."""

    def __init__(self, remember: Callable[[Any], None]) -> None:
        self._remember = remember
        self._written: set[str] = set()
        self._folder: Path | None = None
        self._limit_of: Callable[[str], int] = lambda _: 0
        self._copies: dict[str, Path | None] = {}
        self._versions: dict[int, int] = {}  # at the start of each connection's transaction, by its `id`

    def begin(self, folder: Path, limit_of: Callable[[str], int]) -> None:
        """Keep new copies in a directory, of the files that are smaller than their limit in bytes."""
        self.discard()
        self._folder = folder
        self._limit_of = limit_of

    def discard(self) -> None:
        """Delete the copies."""
        if self._copies and self._folder is not None:
            with accesses.unobserved():
                shutil.rmtree(self._folder, ignore_errors=True)
        self._folder = None
        self._copies = {}
        self._written = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the user's connections. A commit that bypasses these methods counts as somebody else's."""
        with Patches() as patches:
            for name in _EXECUTING:
                patches.add(lambda: cursors.Cursor, name, self._following)
            for name in _EXECUTING + _ENDING:
                patches.add(lambda: sqlite.Connection, name, self._following)
            patches.add(lambda: kinds, "note_statement", lambda _: self._note)
            yield

    def _note(self, database: str, statement: object) -> None:
        """Tell later attempts if repeating this one would add rows twice. It may first remove them."""
        if self._folder is None or database in self._written or type(statement) is not str:
            return
        if _CLEARS.match(statement):
            self._written.add(database)
        elif _ADDS_ROWS.match(statement):
            self._written.add(database)
            with contextlib.suppress(DispatchError):  # a full disk must not disturb the cell
                self._remember({str(self._folder): database})

    def _following(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def followed(owner: Any, /, *args: Any, **keywords: Any) -> Any:
            db = getattr(owner, "connection", owner)
            is_query = bool(args) and type(args[0]) is str and _ONLY_READS.match(args[0])
            place = None if is_query or self._folder is None else sqlite.CONNECTION.database(db)
            if place is None:
                return method(owner, *args, **keywords)
            self._note(target_of(place.path), args and args[0])
            if not db.in_transaction:
                if method.__name__ in _EXECUTING:
                    self._copy(db, target_of(place.path))
                self._verify(self._before, db, place.path)
            try:
                return method(owner, *args, **keywords)
            finally:
                if sqlite.CONNECTION.database(db) is None or not db.in_transaction:
                    self._verify(self._after, db, place.path)

        return followed

    def _copy(self, db: sqlite3.Connection, path: str) -> None:
        if path in self._copies or self._folder is None:
            return
        self._copies[path] = None
        copy = self._folder / f"{time.time_ns()}.db"
        with contextlib.suppress(*_FAILURES), accesses.unobserved():
            if size_of(path) < self._limit_of(path):
                before_ns = modified_ns(path)
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                with contextlib.closing(sqlite3.Connection(copy)) as target:
                    db.backup(target, progress=_stop_if_locked)
                os.utime(copy, ns=(before_ns, before_ns))
                copy.with_suffix(".json").write_text(json.dumps([path, before_ns]), encoding="ascii")
                self._copies[path] = copy

    def _verify(self, step: Callable[[Any, str, Path], bool], db: sqlite3.Connection, name: str) -> None:
        """Give up the copy of a file unless a step shows that all changes are still the cell's."""
        path = target_of(name)
        copy = self._copies.get(path)
        if copy is None:
            return
        with accesses.unobserved():
            with contextlib.suppress(*_FAILURES):
                if step(db, path, copy):
                    return
            self._copies[path] = None
            with contextlib.suppress(OSError):
                copy.unlink()

    def _before(self, db: sqlite3.Connection, path: str, copy: Path) -> bool:
        self._versions[id(db)] = sqlite.data_version(db)
        return modified_ns(path) == modified_ns(str(copy))

    def _after(self, db: sqlite3.Connection, path: str, copy: Path) -> bool:
        now_ns = modified_ns(path)
        version = self._versions.pop(id(db), None)
        if sqlite.CONNECTION.database(db) is not None and sqlite.data_version(db) != version:
            return False
        os.utime(copy, ns=(now_ns, now_ns))
        return True


@accesses.unobserved()
def undo_commits(folder: Path, aside: SetAside) -> None:
    """Restore the files that only the cell has changed, with their times, and delete all copies."""
    for record in folder.glob("*.json"):
        with contextlib.suppress(*_FAILURES, ValueError):  # the file then still counts as changed
            path, before_ns = json.loads(record.read_bytes())
            copy = record.with_suffix(".db")
            if copy.exists() and modified_ns(str(copy)) == modified_ns(path) != before_ns:
                _transfer(path, aside.place_for(path))
                _transfer(copy, path)
                os.utime(path, ns=(before_ns, before_ns))
    shutil.rmtree(folder, ignore_errors=True)


def _transfer(source: Path | str, target: Path | str) -> None:
    """Copy a database in one transaction, so that open connections notice it."""
    with (
        contextlib.closing(sqlite3.Connection(source)) as old,
        contextlib.closing(sqlite3.Connection(target)) as db,
    ):
        old.backup(db, progress=_stop_if_locked)
        sqlite.checkpoint(db)


def _stop_if_locked(status: int, *_: int) -> None:
    if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):  # `backup` would wait forever
        raise sqlite3.OperationalError("the database is locked")
