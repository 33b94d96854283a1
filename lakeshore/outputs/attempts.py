"""The keys of an attempt that has no record yet, because it is running or was killed."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple, Self

from lakeshore import settings
from lakeshore.outputs import cluster, locks
from lakeshore.outputs.entries import covering, parents_of
from lakeshore.outputs.records import Author


class Place(NamedTuple):
    """Where an attempt writes a key.

    Attributes
    ----------
    is_own : bool
        Whether the attempt writes the job's own path. Otherwise it holds the key.
    found : list of str
        The ids of the versions that were there before, and that this job has not written.
    is_confirmed : bool
        Whether the job has yielded or saved the key. The file then is its output, even if it is unchanged.
    is_stale : bool
        Whether the files are those of an attempt after which another one has run elsewhere.
    of_user : sequence of str
        The names of the files that were there before, and that may have data from outside any job.
    """

    key: str
    is_own: bool
    found: list[str]
    is_confirmed: bool = False
    is_stale: bool = False
    of_user: Sequence[str] = ()


class Attempt:
    """A directory with a log of places, and a locked file for each of the attempt's processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.author = Author(*json.loads((folder / "author").read_bytes()))
        self.places: dict[str, Place] = {}
        self.found: set[str] = set()
        """The `Place.found` of all keys."""
        self._own: set[str] = set()
        self._parents_of_own: set[str] = set()
        self._folders_of_own: set[str] = set()
        self._held: set[str] = set()
        self._parents_of_held: set[str] = set()
        self._read_bytes = 0

    @classmethod
    def create(cls, parent: Path, author: Author, places: list[Place]) -> Self:
        """Begin an attempt. It exists only once it has an author, so a kill cannot lose inherited places."""
        folder = parent / os.urandom(8).hex()
        folder.mkdir(parents=True)
        (folder / "places").write_text("\n".join(map(json.dumps, places)))
        (folder / "author").write_text(json.dumps(author))
        return cls(folder)

    def refresh(self) -> None:
        """Read the places that any process has added."""
        with (self.folder / "places").open("rb") as file:
            file.seek(self._read_bytes)
            added = file.read()
        self._read_bytes += len(added)
        for line in filter(None, added.splitlines()):
            with contextlib.suppress(ValueError):  # a kill or a full disk has cut the line short
                self._take(Place(*json.loads(line)))

    def _take(self, place: Place) -> None:
        self.places[place.key] = place
        self.found.update(place.found)
        if place.is_own:
            self._held.discard(place.key)
            self._own.add(place.key)
            self._folders_of_own.add(place.key.rpartition("/")[0])
            self._parents_of_own.update(parents_of(place.key))
        else:
            self._held.add(place.key)
            self._parents_of_held.update(parents_of(place.key))

    def add(self, place: Place) -> None:
        """Add or replace a place."""
        with (self.folder / "places").open("ab") as file:
            file.write(b"\n" + json.dumps(place).encode())
        self._take(place)

    def place_of(self, name: str) -> Place | None:
        """Return the place of a key, or that of the directory which contains it."""
        key = covering(name, self.places)
        return None if key is None else self.places[key]

    def is_own(self, name: str) -> bool:
        """Return whether a name is at the job's own path, since its key or a directory around it is."""
        return covering(name, self._own) is not None

    def has_own_within(self, key: str) -> bool:
        """Return whether a directory contains a key that is at the job's own path."""
        return key in self._parents_of_own

    def has_own_beside(self, key: str) -> bool:
        """Return whether a key is in the same directory as one at the job's own path."""
        return key.rpartition("/")[0] in self._folders_of_own

    def begun_shared(self) -> list[str]:
        """Return the held keys whose directory has since become one of the job's own."""
        if self._own.isdisjoint(self._parents_of_held):
            return []
        return list(filter(self.is_own, self._held))

    def holds(self, key: str) -> bool:
        """Return whether the attempt holds a key, a directory that contains it, or a file within it."""
        return key in self._parents_of_held or covering(key, self._held) is not None

    def pin(self) -> None:
        """Set `Record.is_pinned`."""
        (self.folder / "pinned").touch()

    def is_pinned(self) -> bool:
        """Return whether any process has called `pin`."""
        return (self.folder / "pinned").exists()

    def enter(self) -> BinaryIO:
        """Return a locked file that shows that this process is alive."""
        name = f"alive-{os.urandom(4).hex()}@{settings.allocation() or ''}"
        file = (self.folder / name).open("ab", buffering=0)
        locks.try_lock(file)
        return file

    def is_alive(self) -> bool:
        """Return whether one of the attempt's processes may still write."""
        ledger = self.folder.parents[1]
        return any(
            cluster.is_other_and_active(ledger, file.name.partition("@")[2]) or locks.is_locked(file)
            for file in self.folder.glob("alive-*")
        )

    def remove(self) -> None:
        """Release the keys."""
        (self.folder / "author").unlink()
        (self.folder / "places").unlink()
        shutil.rmtree(self.folder, ignore_errors=True)  # Windows and NFS cannot delete an open file
