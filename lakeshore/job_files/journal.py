"""The list of what the jobs of one LAKESHORE_HOME have done to files. It must run without lakeshore."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

FOLDER = "job-files"
"""The directory in LAKESHORE_HOME."""
UNKNOWN = "?"
TICK_SECONDS = 0.02
_COARSE_CLOCK = 5
"""``CLOCK_REALTIME_COARSE``, which `time` does not name."""
_noted_until = 0.0


class Entry(NamedTuple):
    """One line of the journal, which is stored as a JSON list.

    Attributes
    ----------
    order : float
        The time of the job's submission.
    kind : str
        ``write`` and ``remove`` replace a file, ``append`` and ``change`` work in place, and ``mkdir`` makes
        a directory. An ``unseen`` writer has run since the time in `before`, and may have changed the `path`,
        or any path if that is empty. ``earlier`` is the read of an outdated version, and ``end`` the job's.
    continues : bool
        Whether the job has made this version from the project's previous one, as when it adds a result.
    is_placed : bool
        Whether the project has got this version.
    before : str
        Where the project's previous version is kept. It is empty if there was none, or else `UNKNOWN`.
    outdated : str
        The digest of the job's recorded version, if the user has edited the file since.
    """

    at: float
    job: str
    order: float
    kind: str
    path: str
    continues: bool = False
    is_placed: bool = True
    before: str = UNKNOWN
    outdated: str = ""


def has_locked(descriptor: int, *, waits: bool = True) -> bool:
    """Try to lock a file until it is closed. Windows and some network disks have no such locks."""
    if sys.platform != "win32":
        import fcntl

        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
            return True
    return False


class Journal:
    """The entries since some time. `refresh` reads the new ones."""

    def __init__(self, folder: str, since: float) -> None:
        self.folder = folder
        self.file = os.path.join(folder, "journal")
        self._since = since
        self._is_locked = False
        self._start_over(-1)

    def _start_over(self, inode: int) -> None:
        self._inode, self._offset = inode, 0
        self.of_path: dict[str, list[Entry]] = {}
        self.names_in: dict[str, set[str]] = {}
        self.others: list[Entry] = []

    def folder_of(self, job: str) -> str:
        """Return the directory that is deleted with a job."""
        return os.path.join(self.folder, "jobs", job.encode().hex() if not job.isalnum() else job)

    def kept(self, job: str, path: str) -> str:
        """Return the place of a job's version of an absolute path."""
        return os.path.join(self.folder_of(job), "files") + os.path.splitdrive(path)[1]

    def previous(self, job: str, path: str) -> str:
        """Return the place of the version that a job has replaced."""
        return os.path.join(self.folder_of(job), "before") + os.path.splitdrive(path)[1]

    def is_current(self) -> bool:
        """Return whether `refresh` has nothing to read."""
        try:
            status = os.stat(self.file)
        except FileNotFoundError:
            return True
        return (status.st_ino, status.st_size) == (self._inode, self._offset)

    def refresh(self) -> None:
        """Read what has been added."""
        if self.is_current():
            return
        status = os.stat(self.file)
        if status.st_ino != self._inode:  # `prune` has replaced it
            self._start_over(status.st_ino)
        if status.st_size <= self._offset:
            return
        with open(self.file, "rb") as file:
            high = 0 if self._offset else status.st_size
            while high - self._offset > 1:  # find a line just before the first recent one
                file.seek(middle := (self._offset + high) // 2)
                file.readline()
                entry = _parsed(file.readline())
                if entry is not None and entry.at < self._since:
                    self._offset = middle
                else:
                    high = middle
            file.seek(self._offset)
            lines, separator, _ = file.read().rpartition(b"\n")
        for entry in filter(None, map(_parsed, lines.splitlines())):
            if entry.at >= self._since:
                self._take(entry)
        self._offset += len(lines) + len(separator)

    def _take(self, entry: Entry) -> None:
        if entry.kind in ("unseen", "earlier", "end"):
            self.others.append(entry)
            return
        self.of_path.setdefault(entry.path, []).append(entry)
        folder, name = os.path.split(entry.path)
        while name and name not in self.names_in.setdefault(folder, set()):
            self.names_in[folder].add(name)
            folder, name = os.path.split(folder)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other processes from changing the project's files and the journal. This may be nested."""
        if self._is_locked:
            yield
            return
        with open(self.file + ".lock", "ab", buffering=0) as lock:
            has_locked(lock.fileno())
            try:
                self._is_locked = True
                self.refresh()
                yield
            finally:
                self._is_locked = False

    def add(self, entry: Entry) -> None:
        """Append an entry with the present time."""
        with open(self.file, "ab") as file:
            file.write(json.dumps(entry._replace(at=time.time())).encode() + b"\n")


def file_time() -> float:
    """Return a time that no later change of a file precedes. On a busy Linux, files have a slow clock."""
    return time.clock_gettime(_COARSE_CLOCK) if sys.platform == "linux" else time.time() - TICK_SECONDS


def note_unseen(folder: str, started_at: float) -> None:
    """Record that a job without a view has run until now. The entry covers those that end within a tick."""
    global _noted_until
    if (now := time.time()) > _noted_until:
        _noted_until = now + TICK_SECONDS
        with contextlib.suppress(OSError):  # there is no directory, because no job has had a record
            Journal(folder, now).add(Entry(now, "", 0.0, "unseen", "", before=str(started_at)))


def _parsed(line: bytes) -> Entry | None:
    try:
        return Entry(*json.loads(line))
    except (ValueError, TypeError):
        return None
