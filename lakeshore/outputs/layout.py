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
``untidy``              Exists if records were deleted, but not yet their copies.
``needed/``, ``kept/``  The `Versions`, with ``created/``.
======================  =============================================================================
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from lakeshore.base import copying
from lakeshore.outputs import cluster, location, locks, recorded_changes
from lakeshore.outputs.attempts import Attempt
from lakeshore.outputs.entries import Entry
from lakeshore.outputs.location import hashed
from lakeshore.outputs.records import Record, read_record
from lakeshore.outputs.versions import Versions
from lakeshore.tracking.accesses import unobserved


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
        with unobserved(), locks.locked(self.folder / "lock"), cluster.excluding_others(self.folder):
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
