"""The versions that jobs have kept: complete them at a job's end, restore them, and free them."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base import copying, posix
from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.ids import time_of
from lakeshore.job_files.journal import FOLDER, Entry, Journal
from lakeshore.job_files.view import Job, has_content, is_same, status_of

COPIED_BYTES: Final = 256 * 1024**2
"""How much is copied of the files that a job has only changed, which every further job would copy again."""
_SHARED_BYTES: Final = 16 * 1024**2
State = tuple[int, int]


def journal_here(since: float = 0.0) -> Journal:
    """Return the journal of this user's jobs."""
    return Journal(str(settings.home() / FOLDER), since)


class OutdatedReads:
    """Follows which files some jobs on this machine have read in an earlier version."""

    def __init__(self, ids: Collection[str]) -> None:
        self._ids = set(ids)
        self._journal = journal_here(min(filter(None, map(time_of, ids)), default=time.time()))

    def notes(self) -> list[str]:
        """Return a sentence that names them, if there are any."""
        with contextlib.suppress(OSError):
            self._journal.refresh()
        reads = [each for each in self._journal.others if each.kind == "earlier" and each.job in self._ids]
        names = sorted({Path(each.path).name for each in reads})
        text = f"{some(names)} has changed since the submission. The jobs read the earlier version"
        return [text] if names else []


def _state(path: str) -> State | None:
    status = status_of(path)
    return status and FileVersion.of(status).portable


def _walk(top: str) -> Iterator[str]:
    for folder, _, names in os.walk(top):
        yield from (f"{folder.removeprefix(top)}{os.sep}{name}" for name in names)


def seal(journal: Journal, job: str, last: Mapping[str, Entry]) -> None:
    """Make a job's versions independent of the project's files, smallest first, and list them.

    `last` has the job's last entry for each path. A version that is not copied stays a hard link, which a
    write in place would change.
    """
    paths = [path for path, entry in last.items() if entry.kind not in ("mkdir", "remove")]
    room = COPIED_BYTES
    listing = {}
    for (size_bytes, _), path in sorted((_state(journal.kept(job, p)) or (-1, 0), p) for p in paths):
        own = Path(journal.kept(job, path))
        source = own if size_bytes >= 0 else Path(path)  # without hard links, it was written in place
        with contextlib.suppress(OSError):  # a full disk must not fail a job that has done its work
            if source.is_file() and (source != own or own.stat().st_nlink > 1):
                room -= (size_bytes := source.stat().st_size)
                is_whole = last[path].kind == "write"
                if room >= 0 or (is_whole and size_bytes < shutil.disk_usage(source).free / 4):
                    copying.put(source, own)
            if size_bytes > _SHARED_BYTES:
                _share_previous(journal, job, path)
        if source.is_file():
            listing[path] = _state(str(own)) or _state(path)
    posix.write_atomically(Path(journal.folder_of(job), "listing"), json.dumps(listing).encode())


def _share_previous(journal: Journal, job: str, path: str) -> None:
    """Store the version that a job has replaced only once, if the job that wrote it has a copy."""
    previous = journal.previous(job, path)
    state = _state(previous)
    for other in Path(journal.folder, "jobs").iterdir() if state else ():
        twin = journal.kept(other.name, path)
        if _state(twin) == state and Path(twin).stat().st_nlink == 1 and has_content(previous, twin):
            copying.put(Path(twin), Path(previous), may_link=True)
            return


def versions_of(journal: Journal, job: str) -> dict[str, State]:
    """Return the size and time of each file that a job has left. A running or killed job has no listing."""
    with contextlib.suppress(OSError, ValueError):
        listing = json.loads(Path(journal.folder_of(job), "listing").read_bytes())
        return {path: (size_bytes, modified_ns) for path, (size_bytes, modified_ns) in listing.items()}
    paths = map(os.path.abspath, _walk(journal.kept(job, "")))
    return {path: state for path in paths if (state := _state(journal.kept(job, path)))}


def job_in(folder: str) -> Job | None:
    """Return the job whose files are in a directory."""
    data = posix.read_file(f"{folder}{os.sep}job")
    return Job(**json.loads(data)) if data else None


def find(job: str, name: str) -> Path | None:
    """Return a job's version of a file or a directory, by its path from the job's working directory."""
    journal = journal_here()
    found = job_in(journal.folder_of(job))
    if found is None:
        return None
    top = os.path.realpath(Path(found.roots[0], name))
    versions = {p: each for p, each in versions_of(journal, job).items() if Path(p).is_relative_to(top)}
    if not versions or any(_state(journal.kept(job, path)) != each for path, each in versions.items()):
        return None
    return Path(journal.kept(job, top))


def version_of(journal: Journal, job: str, path: str, state: State) -> str | None:
    """Return a file that still has one of the `versions_of` a job, or None after a change in place."""
    return next((each for each in (journal.kept(job, path), path) if _state(each) == state), None)


class Restoring:
    """Gives the project the versions of jobs, and sorts the paths by what has happened to them.

    Parameters
    ----------
    back_up : callable or None
        Moves a version away that no job has. Without it, such a version stays.
    """

    def __init__(self, journal: Journal, back_up: Callable[[Path], object] | None = None) -> None:
        self._journal, self._back_up = journal, back_up
        self._versions: dict[str, dict[str, State]] = {}
        self.restored: list[str] = []
        self.current: list[str] = []
        self.edited: list[str] = []
        self.problems: dict[str, str] = {}

    def put(self, source: Path, target: Path) -> None:
        """Replace the project's file."""
        copying.put(source, target)

    def is_of_job(self, path: str) -> bool:
        """Return whether nothing is lost if the project's file is replaced."""
        self._journal.refresh()
        state = _state(path)
        for entry in self._journal.of_path.get(path, ()):
            if entry.job not in self._versions:
                self._versions[entry.job] = versions_of(self._journal, entry.job)
            is_original = state and state == _state(entry.before) and state[1] < entry.at * 1e9
            if is_original or state == self._versions[entry.job].get(path):
                return True
        return state is None

    def is_current(self, job: str, path: str, state: State) -> bool:
        """Return whether the project has one of the `versions_of` a job."""
        return _state(path) == state and _is_equal(path, version_of(self._journal, job, path, state) or "")

    def restore_version(self, job: str, path: str, state: State) -> None:
        """Restore one of the `versions_of` a job."""
        if source := version_of(self._journal, job, path, state):
            self.restore(path, source)
        else:
            self.problems[path] = "it was too large to be copied, and has since been changed in place"

    def restore(self, path: str, source: str | None) -> None:
        """Give a path the content of a kept file, or remove it if there is none."""
        try:
            with self._journal.locked():
                is_equal = _state(path) == (source and _state(source))
                if is_equal and (source is None or _is_equal(path, source)):
                    self.current.append(path)
                    return
                if not self.is_of_job(path):
                    self.edited.append(path)
                    if self._back_up is None:
                        return
                    self._back_up(Path(path))
                # To running and waiting jobs, this is the work of a later one.
                self._journal.add(Entry(0.0, "", time.time(), "write", path))
                if source is None:
                    Path(path).unlink(missing_ok=True)
                else:
                    self.put(Path(source), Path(path))
            self.restored.append(path)
        except OSError as error:
            self.problems[path] = error.strerror or str(error)


def _is_equal(path: str, other: str) -> bool:
    """Compare files of one size and time, as two jobs may write within one tick of the clock."""
    return is_same(status_of(path), status_of(other)) or has_content(path, other)


def free(
    store: str, is_gone: Callable[[str], bool], among: Collection[str] | None = None, home: Path | None = None
) -> None:
    """Delete the files of the jobs of one store that no longer exist, and their lines of the journal."""
    journal = journal_here() if home is None else Journal(str(home / FOLDER), 0.0)
    folders = Path(journal.folder, "jobs").glob("*") if among is None else map(journal.folder_of, among)
    freed = set()
    for folder in map(Path, folders):
        job = job_in(str(folder))
        if job is not None and job.store == store and is_gone(job.id):
            shutil.rmtree(folder.resolve(), ignore_errors=True)
            folder.unlink(missing_ok=True)  # it was a link to the project's disk
            freed.add(job.id)
    if freed:
        with contextlib.suppress(OSError), journal.locked():
            entries = [*journal.others, *(each for found in journal.of_path.values() for each in found)]
            # Waiting jobs still need to know that a job has written a recorded file.
            recent = time.time() - 7 * 86400
            lines = (
                json.dumps(each) + "\n"
                for each in sorted(entries)
                if each.at > recent or _exists(journal, each)
            )
            posix.write_atomically(Path(journal.file), "".join(lines).encode())


def _exists(journal: Journal, entry: Entry) -> bool:
    return os.path.lexists(journal.folder_of(entry.job))
