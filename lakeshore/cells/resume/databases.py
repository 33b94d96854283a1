"""Return a cell's databases to their state at the snapshot. Otherwise, start again or name them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TypedDict

from lakeshore.cells.clients import kinds, places
from lakeshore.cells.resume import commits
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.files import backups
from lakeshore.cells.resume.files.paths import shown, target_of
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle

_AT_START: Final = "databases"
_MOST_BYTES: Final = 256 << 20
_MOST_EARLY_BYTES: Final = 32 << 20
"""The limit for a copy before the first snapshot, which most cells never need."""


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
        self._commits = commits.Commits()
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
        self._next_folder = backups.folder_of(self.session.job or "unnamed") / f"databases-{time.time_ns()}"
        times = {path: commits.modified_ns(path) for path in open_databases()}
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
            if path in self._own or commits.modified_ns(path) < facts["times"][path]:
                raise CannotResume(f"the database {shown([path])} has changed, and could not be restored")
        self._name(changed, facts)
        self._commits.begin(Path(facts["folder"]), lambda _: _MOST_BYTES)

    def restore(self, objects: None) -> None:
        """Learn which connections the snapshot had. Its facts say which of them are the cell's own."""
        self._earlier = kinds.known.copy()

    def _undo(self, facts: _Facts) -> list[str]:
        """Return the files that still differ afterwards."""
        with SetAside(self.session) as aside:
            commits.undo(Path(facts["folder"]), aside)
        return [path for path, before_ns in facts["times"].items() if commits.modified_ns(path) != before_ns]

    def _name(self, changed: list[str], facts: _Facts) -> None:
        if changed or facts["has_server"]:
            self.session.note(
                f"the database {shown(changed) if changed else 'on the server'} could not be restored, so "
                "any rows that the repeated part of the cell had committed may be there twice. To prevent "
                "that, give the table a unique key, and skip or replace existing rows"
            )
