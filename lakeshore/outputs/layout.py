"""The directory with the state of one root. `location` says where it is.

======================  =============================================================================
``lock``                Held while anything below is changed, except for the files that a job writes.
``attempts/``           An `Attempt` for each job that is running or was killed.
``records/JOB``         The `Record` of a job.
``former/``             The records of deleted or uploaded files, which only ``prune --files`` reads.
``jobs/JOB/own/``       The job's own paths.
``jobs/JOB/appended/``  Where the job has begun to append to each of those files.
``jobs/JOB/displaced``  What other jobs had appended to the files that the job has taken back.
``jobs/JOB/fetched/``   The kept versions under their names, as `fetch` returns them.
``merging``             The append to a shared file that is in progress, or was interrupted.
``pending/JOB``         The keys that the job has yet to publish.
``reordered-NAME``      Exists once a job has taken that file back, which moves the rows of other jobs.
``untidy``              Exists if records were deleted, but not yet their copies.
``needed/``, ``kept/``  The `Versions`, with ``created/``.
======================  =============================================================================
"""

from __future__ import annotations

import contextlib
import errno
import filecmp
import json
import os
import re
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, Self

from lakeshore import settings
from lakeshore.base import copying, posix
from lakeshore.outputs import location, recorded_changes
from lakeshore.outputs.entries import Entry, covering, parents_of
from lakeshore.outputs.location import hashed
from lakeshore.outputs.records import Author, Record, read_record
from lakeshore.tracking.accesses import unobserved

_FIRST_PAUSE: Final = 0.0005
_LONGEST_PAUSE: Final = 0.05
if sys.platform == "win32":

    def _lock_first_byte(file: BinaryIO, *, is_release: bool) -> None:
        try:
            import msvcrt
        except ImportError:
            raise OSError(errno.ENOLCK, "this Python has no file locks") from None
        msvcrt.locking(file.fileno(), msvcrt.LK_UNLCK if is_release else msvcrt.LK_NBLCK, 1)

    def try_lock(file: BinaryIO) -> bool:
        """Lock a file, or return False if it is locked."""
        try:
            _lock_first_byte(file, is_release=False)
        except PermissionError:
            return False
        return True

    def release(file: BinaryIO) -> None:
        """Unlock and close a file."""
        with file, contextlib.suppress(OSError):
            _lock_first_byte(file, is_release=True)

else:
    import fcntl

    try_lock = posix.lock_if_free

    def release(file: BinaryIO) -> None:
        """Unlock and close a file. Closing is not enough, since a forked process may have it open too."""
        with file, contextlib.suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_UN)


class Ledger:
    """The state of one root directory. An instance remembers what it has read of the attempts."""

    def __init__(self, root: Path, folder: Path | None = None) -> None:
        self.root = root
        with unobserved():
            self.folder = folder or location.folder_for(root)
        self.records = self.folder / "records"
        self.former = self.folder / "former"
        self.pending = self.folder / "pending"
        self.running = self.folder / "attempts"
        self.versions = Versions(self.folder)
        self._attempts: dict[str, Attempt] = {}

    def exists(self) -> bool:
        """Return whether a job has written a key in this root."""
        return os.access(self.folder / "lock", os.F_OK)

    def create(self) -> None:
        """Create the directory if necessary."""
        with unobserved():
            location.create(self.root, self.folder)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock. The files that the block uses do not count as those of a cell."""
        with unobserved(), locked(self.folder / "lock"), location.excluding_others(self.folder):
            with contextlib.suppress(OSError):  # one file must not block the root
                recorded_changes.recover(self.folder)
            yield

    def attempts(self) -> list[Attempt]:
        """Return the attempts, with their current places."""
        known = self._attempts
        self._attempts = {}
        for folder in listed(self.running):
            with contextlib.suppress(FileNotFoundError, ValueError):  # it is half created or half removed
                attempt = known.get(folder.name) or Attempt(folder)
                attempt.refresh()
                self._attempts[folder.name] = attempt
        return list(self._attempts.values())

    def record_of(self, job: str) -> Record | None:
        """Return the record of a job."""
        return read_record(self.records / name_of(job))

    def retire(self, record: Record) -> None:
        """Replace a record with a former one, which lists only the job's files at shared paths."""
        made = [entry for entry in record.entries if entry.is_made]
        made = [entry for entry in made if entry._replace(checksum=None).is_at(self.root / entry.name)]
        if made:  # the next job that writes the same files replaces this record
            name = hashed("\0".join(entry.name for entry in made))
            Record(record.author, {}, made).write(self.former / name)
        (self.records / name_of(record.author.job)).unlink(missing_ok=True)

    def folder_of(self, job: str) -> Path:
        """Return the directory that is deleted with a job."""
        return self.folder / "jobs" / name_of(job)

    def fetched_of(self, job: str) -> Path:
        """Return the directory in which `fetch` assembles a job's kept versions."""
        return self.folder_of(job) / "fetched"

    def base_of(self, job: str, *, is_own: bool) -> Path:
        """Return the directory of a job's own paths, or that of the shared ones."""
        return self.folder_of(job) / "own" if is_own else self.root

    def source_of(self, job: str, entry: Entry) -> Path | None:
        """Return a path that has a job's version of a file, or None if that version is gone."""
        own = self.base_of(job, is_own=True) / entry.name
        paths = (own, self.versions.kept / entry.id, self.root / entry.name, self.root / entry.real_name)
        return next(filter(entry.is_at, paths), None)

    def restore(self, job: str, entries: Iterable[Entry], base: Path, *, may_link: bool = False) -> None:
        """Put a job's versions below `base`, except for those that are gone."""
        for entry in entries:
            target = base / entry.name
            if entry.is_at(target):
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            if entry.kind == "folder":
                target.mkdir(exist_ok=True)
            elif entry.kind == "link":
                target.unlink(missing_ok=True)
                target.symlink_to(entry.target)
            elif source := self.source_of(job, entry):
                is_safe = source.is_relative_to(self.folder)  # no other job writes there
                copying.put(source.resolve(), target, may_link=may_link and is_safe)


def known_ledgers(*roots: Path) -> list[Ledger]:
    """Return the ledgers of these roots, and those that workers with this LAKESHORE_HOME have used."""
    ledgers = map(Ledger, dict.fromkeys(root.resolve() for root in (*roots, *location.known_roots())))
    return [ledger for ledger in ledgers if os.access(ledger.folder / "lock", os.W_OK)]


def listed(folder: Path) -> list[Path]:
    """Return the paths in one of our directories, except for drafts and other programs' hidden files."""
    try:
        return [path for path in folder.iterdir() if "." not in path.name]
    except (FileNotFoundError, NotADirectoryError):
        return []


def name_of(job: str) -> str:
    """Return a job's id if that is a safe file name on all systems, and otherwise its hash."""
    return job if re.fullmatch("[0-9A-Z]{26}", job) else hashed(job)


class Versions:
    """The versions of one root.

    Attributes
    ----------
    needed : IdSet
        Those that a record refers to.
    created : IdSet
        Those that only jobs have written. ``prune --files`` deletes no others.
    kept : Path
        The directory of the copies, which are named by their ids.
    """

    def __init__(self, folder: Path) -> None:
        self.needed = IdSet(folder / "needed")
        self.created = IdSet(folder / "created")
        self.kept = folder / "kept"

    def need_only(self, ids: Set[str]) -> None:
        """Delete the copies of all other versions."""
        for copy in self.kept.glob("*"):
            if copy.name not in ids:
                copy.unlink()
        self.needed.retain(ids)

    def of_user(self, entries: Iterable[Entry]) -> list[str]:
        """Return the names of the entries that are not `created`."""
        ids = {entry.name: entry.id for entry in entries}
        created = self.created.among(ids.values())
        return [name for name, id in ids.items() if id not in created]

    def copy_of(self, entry: Entry) -> Path | None:
        """Return the intact copy of a file's version, if there is one."""
        path = self.kept / entry.id
        return path if entry.is_at(path) else None

    def keep(self, root: Path, entries: Iterable[Entry]) -> None:
        """Copy the needed files among `entries`. The next writer would truncate a hard link."""
        files = {entry.id: entry for entry in entries if entry.kind == "file"}
        for id in self.needed.among(files):
            if self.copy_of(files[id]) is None:
                path = (root / files[id].name).resolve()
                copying.put(path, self.kept / id)
                # The next writer must not change another key, such as ``best.pt``, that is the same file.
                if path.stat().st_nlink > 1 and self.created.among([id]):
                    copying.put(self.kept / id, path)

    def differs_from_copy(self, entry: Entry, path: Path, *, was_found: bool) -> bool:
        """Return whether a file has the id of a kept version, but another content.

        That happens within one tick of the file system's clock, and if a job copies files with their times.
        """
        copy = self.kept / entry.id
        try:
            copied_ns = copy.stat().st_ctime_ns
        except FileNotFoundError:
            return False
        if (was_found and path.stat().st_ctime_ns < copied_ns) or path.samefile(copy):
            return False
        filecmp.clear_cache()  # it trusts sizes and times
        return not filecmp.cmp(path, copy, shallow=False)


class IdSet:
    """A directory with a file for each pair of first digits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the ids that are in the set."""
        return {
            id for digits, group in _grouped(ids).items() for id in group.intersection(self._read(digits))
        }

    def add(self, ids: Set[str]) -> None:
        """Add ids."""
        self._folder.mkdir(exist_ok=True)
        for digits, group in _grouped(ids - self.among(ids)).items():
            with (self._folder / digits).open("ab") as file:
                file.write(_lines(group))

    def remove(self, ids: Iterable[str]) -> None:
        """Remove ids."""
        for digits, group in _grouped(self.among(ids)).items():
            if rest := set(self._read(digits)) - group:
                posix.write_atomically(self._folder / digits, _lines(rest))
            else:
                (self._folder / digits).unlink()

    def retain(self, ids: Set[str]) -> None:
        """Remove all other ids."""
        self.remove({id for path in self._folder.glob("??") for id in self._read(path.name)} - ids)

    def _read(self, digits: str) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            return (self._folder / digits).read_text("latin-1").split()
        return []


def _grouped(ids: Iterable[str]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for id in ids:
        groups[id[:2]].add(id)
    return groups


def _lines(ids: Iterable[str]) -> bytes:
    return "".join(f"\n{id}" for id in ids).encode()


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
        try_lock(file)
        return file

    def is_alive(self) -> bool:
        """Return whether one of the attempt's processes may still write."""
        ledger = self.folder.parents[1]
        return any(
            location.is_other_and_active(ledger, file.name.partition("@")[2]) or is_locked(file)
            for file in self.folder.glob("alive-*")
        )

    def remove(self) -> None:
        """Release the keys."""
        (self.folder / "author").unlink()
        (self.folder / "places").unlink()
        shutil.rmtree(self.folder, ignore_errors=True)  # Windows and NFS cannot delete an open file


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock of a file."""
    file = path.open("ab", buffering=0)
    try:
        return not try_lock(file)
    finally:
        release(file)


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the lock of a file. This polls, because a job cannot be cancelled within a system call."""
    file = path.open("ab", buffering=0)
    try:
        pause = _FIRST_PAUSE
        while not try_lock(file):
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
        yield
    finally:
        release(file)
