"""Which version of each file one job reads, and where it writes. It must run without lakeshore."""

from __future__ import annotations

import contextlib
import errno
import functools
import json
import math
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from .journal import FOLDER, TICK_SECONDS, UNKNOWN, Entry, Journal, file_time, has_locked

SUFFIXES = (
    ".py", ".pyx", ".sh", ".bash", ".sbatch", ".slurm", ".sql", ".r", ".R", ".jl", ".lua", ".cu", ".yaml",
    ".yml", ".toml", ".jsonnet", ".libsonnet", ".json5", ".jsonc", ".cfg", ".ini", ".conf", ".config", ".gin",
    ".properties", ".j2", ".jinja", ".jinja2", ".tmpl", ".prompt", ".json", ".txt", ".xml",
)  # fmt: skip
"""The names of sources and configuration files, which are recorded with a job."""
_NOT_OF_PROJECT = re.compile(
    r"[/\\](\.|__pycache__|site-packages|node_modules)|\.(db|sqlite3?|duckdb|mdb)(-\w+|\.wal)?[/\\]$"
)
"""What all jobs use as it is. A database has its own locks, and the rows of all jobs."""
_LOCK = re.compile(r"(^|[^a-z])(lock|lck|pid|mutex)[^/\\]*$", re.IGNORECASE)
"""Processes exclude each other through such a file only while they have the same inode."""
MOST_SEEN = 1000
"""A job that has read this many files is reading a data set, to which it adds no results."""


class Job(NamedTuple):
    """What a view needs. A job's Python programs get it as JSON.

    Attributes
    ----------
    order, as_of
        The time of its submission, and the time and id before which another job counts as earlier.
    since, siblings
        When the first job of its grid was submitted, and the ids of them all.
    is_alone : bool
        Whether it lacks even the new files of the other jobs.
    record : str
        The manifest of the files that were recorded with it, if it has one.
    roots : list of str
        The directories in which it keeps what it writes.
    openers : list
        The functions of libraries that open a file in compiled code. See `registry.FILE_OPENERS`.
    added : sequence of str
        For a rerun, the configuration files that did not exist when the original job ended.
    """

    id: str
    order: float
    as_of: tuple[float, str]
    since: float
    siblings: list[str]
    is_alone: bool
    started_at: float
    folder: str
    store: str
    record: str
    roots: list[str]
    openers: list[Any]
    added: Sequence[str] = ()


class UnclearVersion(RuntimeError):
    """The job cannot get its version of a file. Code that expects a missing file must not catch this."""


class View:
    """The project's files for one job. The methods take the paths that `key` returns."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.journal = Journal(job.folder, job.since)
        self.began_at = file_time()
        self.siblings = frozenset(job.siblings)
        self.seen: dict[str, tuple[int, ...] | None] = {}
        """The version of each file that the job has last read, or None if the user has since changed it."""
        self.programs: dict[object, float] = {}
        """When each running program has started whose writes nobody sees."""
        self.plain_folders: set[str] = set()
        """The directories whose paths have no symbolic links. Clear it when that may have changed."""
        self._roots = tuple(os.path.join(root, "") for root in job.roots)
        self._home = os.path.join(os.path.realpath(os.path.dirname(job.folder)), "")
        is_in_home = self._roots[0].startswith(self._home)
        self._own_files = tuple(self._home + name for name in ((FOLDER, "records") if is_in_home else ("",)))
        self._named: set[str] = set()
        self._edited_at: dict[str, float] = {}
        self.shared: set[str] = set()
        """The paths for which `is_shared` has been true."""

    def is_shared(self, path: str) -> bool:
        """Return whether the running code collects the results of all jobs in this path."""
        return False

    def is_key(self, path: str) -> bool:
        """Return whether `run.write` keeps the versions of a path."""
        return False

    def is_output(self, path: str) -> bool:
        """Return whether the job's code passes this path to a writer."""
        return False

    def announce(self, path: str) -> None:
        """Report that the job reads an outdated version."""

    def real_folder(self, folder: str) -> str:
        """Return a directory's path without symbolic links."""
        if folder in self.plain_folders:
            return folder
        real = os.path.realpath(folder)
        if real == folder and status_of(real):  # `isdir` would count as a check of the job's
            self.plain_folders.add(real)
        return real

    def key(self, given: Any) -> str | None:
        """Return the name under which a path is known, or None if the job uses it as any process would."""
        if isinstance(given, int):
            return None
        name = os.fsdecode(given)
        if "site-packages" in name or not name:
            return None
        whole = name if name[0] == os.sep or os.path.isabs(name) else f"{os.getcwd()}{os.sep}{name}"
        folder, _, last = whole.rpartition(os.sep)
        if folder in self.plain_folders and last not in ("", ".", "..") and os.altsep is None:
            path = whole
        else:
            folder, last = os.path.split(whole.rstrip(os.sep))
            path = os.path.normpath(os.path.join(self.real_folder(folder), last))
            whole = os.path.normpath(whole)
        if path.startswith(self._own_files):
            return None
        for each in (path + os.sep, whole + os.sep):
            for root in self._roots:
                if each.startswith(root) and not _NOT_OF_PROJECT.search(each, len(root) - 1):
                    return path
        return path if path.endswith(SUFFIXES) and path in self.recorded else None

    @functools.cached_property
    def recorded(self) -> dict[str, list[Any]]:
        """The digest, size and time of each recorded file."""
        if not self.job.record:
            return {}
        with open(self.job.record, "rb") as file:
            return dict(json.load(file)["files"])

    @functools.cached_property
    def _recorded_in(self) -> dict[str, set[str]]:
        names: dict[str, set[str]] = {}
        for path in self.recorded:
            folder, name = os.path.split(path)
            while name and name not in names.setdefault(folder, set()):
                names[folder].add(name)
                folder, name = os.path.split(folder)
        return names

    def own(self, path: str) -> str:
        """Return the place of the job's own version."""
        return self.journal.kept(self.job.id, path)

    def add(self, kind: str, path: str, **fields: Any) -> None:
        """Add an entry of this job to the journal."""
        if path in self._edited_at and path in self.recorded:
            fields["outdated"] = self.recorded[path][0]
        self.journal.add(Entry(0.0, self.job.id, self.job.order, kind, path, **fields))

    def is_earlier(self, entry: Entry) -> bool:
        """Return whether an entry's job would have run before this one in a plain kernel."""
        return (entry.order, entry.job) < tuple(self.job.as_of) and entry.job not in self.siblings

    def is_untouched(self, path: str) -> bool:
        """Return whether a path is evidently a data file that no job has changed. This needs no lock."""
        journal = self.journal
        if path.endswith(SUFFIXES) or "." not in path[-8:] or not journal.is_current():
            return False
        return path not in journal.of_path and path not in journal.names_in

    def source(self, path: str) -> str | None:
        """Return the file with the job's version, which is normally `path`. None means that it has none."""
        self.journal.refresh()
        is_recorded = path.endswith(SUFFIXES) and path in self.recorded
        if (not is_recorded and path not in self.journal.of_path) or self.is_key(path):
            added = status_of(path) if path in self.job.added else None
            # The job's own programs may have written it since.
            return None if added and added.st_ctime < self.job.started_at - TICK_SECONDS else path
        present = status_of(path)
        if present is not None and stat.S_ISLNK(present.st_mode):
            return path
        self.journal.refresh()  # a writer adds its entry first, so this has the one for `present`
        entries = self._entries(path, present)
        is_recorded = is_recorded and not (entries and entries[0].at < self.job.as_of[0])
        version, successor = self._version_among(entries, is_recorded=is_recorded)
        if version is not None:
            wanted = None if version.kind == "remove" else self.journal.kept(version.job, path)
        elif is_recorded:
            wanted = os.path.join(os.path.dirname(self.job.record), "files", self.recorded[path][0])
        else:
            wanted = successor and (successor.before or None)
        if successor is None and (version is None or version.is_placed):
            if version is not None and version.job == self.job.id:  # its programs may have replaced the file
                return wanted if wanted and is_same(present, status_of(wanted)) else path
            is_pinned = wanted and path.endswith(SUFFIXES) and os.path.isfile(wanted)
            return self._unless_edited(path, present, wanted) if wanted and is_pinned else path
        is_own = version is not None and version.job == self.job.id
        if wanted == UNKNOWN or (wanted is None and successor and not self.job.is_alone):
            return path
        if not is_own and self.job.is_alone and self.is_shared(path):
            return path
        if wanted is not None and not os.path.lexists(wanted):
            if version is None or not os.path.lexists(self.journal.folder_of(version.job)):
                return path  # its job has been deleted
            raise UnclearVersion(
                f"another job has replaced {path}, and this job's version could not be kept. That needs hard "
                "links on the project's disk. Give each job its own file name"
            )
        return wanted

    def _entries(self, path: str, present: os.stat_result | None) -> list[Entry]:
        """Return those since the submission, and those of the earlier siblings whose version it has found."""
        entries = self.journal.of_path.get(path, [])
        recent = [each for each in entries if each.at >= self.job.as_of[0]]
        older = [each for each in entries[: len(entries) - len(recent)] if each.job in self.siblings]
        found = status_of(recent[0].before) if recent and older else present
        is_theirs = any(each.kind == "mkdir" or self._has(each, found) for each in older)
        return older + recent if is_theirs else recent

    def _version_among(self, entries: list[Entry], *, is_recorded: bool) -> tuple[Entry | None, Entry | None]:
        """Return the job's version, which is None for that of its submission, and what has replaced it."""
        job = self.job
        own = [each for each in entries if each.job == job.id]
        # The user's edit between two submissions comes after the first job's write.
        digests = ("", self.recorded[entries[0].path][0]) if is_recorded and entries else ("",)
        earlier = [each for each in entries if self.is_earlier(each) and each.outdated in digests]
        writers = {each.job for each in earlier}
        busy = (
            set(filter(self._is_running, writers)) if len(writers) > 1 else set()
        )  # their files are unfinished
        earlier.sort(key=lambda each: (each.job not in busy, each.order, each.job))
        version = next(reversed(own or earlier), None)
        if version is not None and not version.is_placed:
            return version, None
        if not own and not is_recorded and any(each.kind == "append" or self._adds(each) for each in entries):
            return None, None  # a table with the rows of all jobs
        for entry in entries[entries.index(version) + 1 if version else 0 :]:
            if not entry.is_placed:
                continue
            if entry.kind == "remove":
                follows = not (own or is_recorded or job.is_alone)
            elif entry.kind in ("append", "change"):  # the file was changed in place
                follows = version is not None or not (is_recorded or (job.is_alone and not entry.before))
            else:
                follows = entry.continues and (not job.is_alone or self.is_shared(entry.path))
            if not follows:
                return version, entry
            version = entry
        return version, None

    def _adds(self, entry: Entry) -> bool:
        return entry.job in self.siblings and entry.kind == "write" and entry.continues

    def _unless_edited(self, path: str, present: os.stat_result | None, wanted: str) -> str:
        """Return `path`, or else `wanted` if the user has edited the file since it had that content."""
        if present is not None:
            is_old = max(present.st_ctime, present.st_mtime) < self.job.as_of[0] - 2
            is_known = self.recorded.get(path, [])[1:3] == [present.st_size, present.st_mtime_ns]
            is_copy = version_of(present)[1:] == version_of(status_of(wanted))[1:]
            if (is_old and is_known) or is_copy or not stat.S_ISREG(present.st_mode):
                return path
            if has_content(path, wanted) or self.is_being_written(path, present):
                return path
            if present.st_ctime >= self.began_at and self.is_output(path):
                return path
        if self.job.as_of[0] != self.job.order:  # a rerun has the recorded files, whoever has changed them
            return wanted
        changed = present or status_of(os.path.dirname(path))
        times = [(start, time.time()) for start in list(self.programs.values())]
        for entry in self.journal.others:
            is_relevant = entry.path in ("", path) and (entry.job == self.job.id or self.is_earlier(entry))
            is_possible = entry.job or not path.endswith(".py")  # the calls of the API write no modules
            if entry.kind == "unseen" and is_relevant and is_possible:
                slack = 0.0 if entry.job else TICK_SECONDS  # see `note_unseen`
                times.append((float(entry.before), time.time() if entry.path else entry.at + slack))
        if changed and any(start <= changed.st_ctime <= end for start, end in times):
            raise UnclearVersion(
                f"{path} has changed since this job was submitted, and lakeshore cannot tell whether you or "
                "a job changed it: a program, compiled code or a call of the Python API was running. To use "
                f"the submitted version, run `%lakeshore rerun {self.job.id}`. To use the present one, "
                "submit the job again"
            )
        if present is not None:
            self._edited_at[path] = present.st_ctime
        return wanted

    def is_being_written(self, path: str, present: os.stat_result) -> bool:
        """Return whether a running job has the file, which it may have opened before this submission."""
        with contextlib.suppress(OSError):
            for name in os.listdir(os.path.join(self.job.folder, "jobs")) if present.st_nlink > 1 else ():
                if is_same(present, status_of(self.journal.kept(name, path))):
                    return self._is_running(name)
        return False

    def _is_running(self, job: str) -> bool:
        with contextlib.suppress(OSError), open(os.path.join(self.journal.folder_of(job), "running")) as lock:
            return not has_locked(lock.fileno(), waits=False)
        return False

    def to_read(self, path: str, *, is_by_job: bool = True) -> str:
        """Return the `source` of a file that is about to be read. A job that then writes it adds to it."""
        if path.endswith(SUFFIXES) and os.path.islink(path):
            path = os.path.realpath(path)
        source = self.source(path)
        if is_by_job and self.siblings and path in self.journal.of_path:
            self.is_shared(path)  # only the reading statement shows that
        if source is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if is_by_job and (
            path.endswith(SUFFIXES) or len(self.seen) < MOST_SEEN or path in self.journal.of_path
        ):
            present = status_of(path)
            is_present = source == path or is_same(present, status_of(source))
            placed = [each for each in self.journal.of_path.get(path, ()) if each.is_placed and each.job]
            is_of_job = placed and self.job.as_of[0] == self.job.order and self._has(placed[-1], present)
            self.seen[path] = version_of(present) if is_present else () if is_of_job else None
            if not is_present and source != self.own(path) and path not in self._named:
                self._named.add(path)
                self.add("earlier", path)
                self.announce(path)
        return source

    def _has(self, entry: Entry, status: os.stat_result | None) -> bool:
        """Return whether a file is the version of an entry's job, or a copy of it."""
        return version_of(status_of(self.journal.kept(entry.job, entry.path)))[1:] == version_of(status)[1:]

    def place_of(self, path: str) -> str | None:
        """Return what has the status of a file or a directory for the job, or None if it has no such path."""
        try:
            source = self.source(path)
        except UnclearVersion:  # only the content is in doubt
            source = path
        if source == path and not os.path.lexists(path):
            is_folder = path in self.journal.names_in or (self.job.record and self._may_be_recorded(path))
            return self.job.folder if is_folder and self.differences(path, ())[0] else None
        return source

    def _may_be_recorded(self, path: str) -> bool:
        return "." not in os.path.basename(path) and path in self._recorded_in

    def differences(self, folder: str, present: Any) -> tuple[list[str], set[str]]:
        """Return the names that only the job has in a directory, and those `present` that it lacks."""
        self.journal.refresh()
        written, present = self.journal.names_in.get(folder, set()), set(present)
        absent = sorted((written | self._recorded_in.get(folder, set())) - present)
        added = {name for each, name in map(os.path.split, self.job.added) if each == folder}
        doubtful = (written | added) & present
        if not self.job.is_alone:
            histories = (self.journal.of_path.get(os.path.join(folder, name), ()) for name in doubtful)
            doubtful = {os.path.basename(e.path) for found in histories for e in found if not e.is_placed}
        return (
            [name for name in absent if self.place_of(os.path.join(folder, name))],
            {name for name in doubtful if not self.place_of(os.path.join(folder, name))},
        )

    def is_for_all(self, path: str) -> bool:
        """Return whether all jobs must write a file in place."""
        folder, name = os.path.split(path)
        return bool(_LOCK.search(name)) or self.is_key(path) or not os.access(folder, os.W_OK)

    def to_write(self, path: str, flags: int) -> str:
        """Prepare for `os.open` with these flags, and return the file to open."""
        if os.path.islink(path):
            path = os.path.realpath(path)
        with self.journal.locked():
            place, present, own = self.place_of(path), status_of(path), self.own(path)
            if not self._may_write(path, present) or (place is None and not flags & os.O_CREAT):
                return path  # the call fails, or the file is a pipe
            if flags & os.O_EXCL and place is not None:
                return place
            is_mine = is_same(present, status_of(own))
            is_for_all = self.is_for_all(path)
            entries = self.journal.of_path.get(path)
            has_written_last = entries and entries[-1].job == self.job.id
            if flags & os.O_APPEND and (place != own or is_mine):
                self.note_change(path, "append")
                return path
            if is_for_all or not flags & os.O_TRUNC:
                adds = self.job.is_alone and self.is_shared(path)
                is_ours = place == path and (adds or has_written_last or not (present and self.job.is_alone))
                if is_for_all or is_mine or is_ours or not (place or present):
                    self.note_change(path, "append" if adds else "change", may_create=not flags & os.O_EXCL)
                    return path
                if place == own:
                    return own
                if place is not None:  # the project keeps its file, which the notebook may have mapped
                    self._copy_to_own(path)
                    self.add("write", path, is_placed=False, before=path)
                    return own
            is_last = is_mine and has_written_last and path not in self.shared
            if is_last and present and present.st_nlink == 2:  # a further link is a backup for a snapshot
                return own
            if present is None:  # most files are new, and need neither a draft nor a previous version
                self.add("write", path, before="")
                self._clear(own)
                open(path, "ab").close()
                with contextlib.suppress(OSError):  # the disk has no hard links
                    _link(path, own)
                # A watcher that has already removed the file must not find it again.
                return own if status_of(own) or not status_of(path) else path
            self._create_own(path, present)
            return own if self.replace(path) else path

    def _create_own(self, path: str, present: os.stat_result) -> None:
        own = self.own(path)
        self._clear(own)
        draft = os.path.join(os.path.dirname(path), f".lakeshore-{os.getpid()}")
        open(draft, "wb").close()  # there, it gets the group and the access rules of a lab's directory
        try:
            _link(draft, own)
        except OSError:
            open(own, "wb").close()
        os.unlink(draft)
        with contextlib.suppress(OSError, AttributeError):  # a private file stays private
            os.chmod(own, stat.S_IMODE(present.st_mode))
            os.chown(own, -1, present.st_gid)

    def _copy_to_own(self, path: str) -> None:
        source = self.to_read(path)
        self._clear(self.own(path))
        shutil.copy2(source, self.own(path))

    def detach(self, path: str) -> None:
        """Give the project's file a new inode, since a program may overwrite it in place."""
        present = status_of(path)
        if present and stat.S_ISREG(present.st_mode) and not is_same(present, status_of(self.own(path))):
            with self.journal.locked(), contextlib.suppress(OSError):
                self._clear(self.own(path))
                shutil.copy2(path, self.own(path))
                self.add("write", path, before=self._keep_previous(path, present))
                self.put(self.own(path), path)

    def _may_write(self, path: str, present: os.stat_result | None) -> bool:
        folder = os.path.dirname(path)
        if present is not None and not (stat.S_ISREG(present.st_mode) and os.access(path, os.W_OK)):
            return False
        if not os.path.isdir(folder) and self.place_of(folder):  # another job has removed it
            os.makedirs(folder, exist_ok=True)
        return present is not None or (os.path.isdir(folder) and os.access(folder, os.W_OK))

    @functools.cached_property
    def running(self) -> Any:
        """A file that is locked while the job runs. This creates the job's folder, on the project's disk."""
        folder = self.journal.folder_of(self.job.id)
        os.makedirs(os.path.dirname(folder), exist_ok=True)
        if not os.path.lexists(folder) and os.stat(self.job.roots[0]).st_dev != os.stat(self._home).st_dev:
            with contextlib.suppress(OSError):
                beside = os.path.join(self.job.roots[0], ".lakeshore-files")
                os.makedirs(os.path.join(beside, os.path.basename(folder)), mode=0o700, exist_ok=True)
                with open(os.path.join(beside, ".gitignore"), "w") as file:
                    file.write("*\n")
                os.symlink(os.path.join(beside, os.path.basename(folder)), folder)
        os.makedirs(folder, exist_ok=True)
        lock = open(os.path.join(folder, "running"), "ab", buffering=0)  # noqa: SIM115 - the job's end closes it
        has_locked(lock.fileno(), waits=False)
        with open(os.path.join(folder, "job"), "w") as file:
            json.dump(self.job._asdict(), file)
        return lock

    def _clear(self, own: str) -> None:
        """Make room for a new version."""
        self.running  # noqa: B018 - see there
        try:
            os.unlink(own)
        except FileNotFoundError:
            if not os.path.isdir(os.path.dirname(own)):
                os.makedirs(os.path.dirname(own), exist_ok=True)
        except OSError:  # the job has had a directory of that name
            shutil.rmtree(own, ignore_errors=True)

    def note_change(self, path: str, kind: str, *, may_create: bool = True) -> None:
        """Record that the job changes the project's file in place."""
        entries, present = self.journal.of_path.get(path), status_of(path)
        is_known = entries and (entries[-1].job, entries[-1].kind) == (self.job.id, kind)
        if not (is_known and is_same(present, status_of(self.own(path)))):
            self.add(kind, path, continues=True, before=UNKNOWN if present else "")
            if present is None and may_create:
                open(path, "ab").close()
            self._link_own(path)

    def note_found(self, path: str, *, is_new: bool) -> None:
        """Record that the job has written or removed the project's file without asking the view."""
        self.add("write" if os.path.lexists(path) else "remove", path, before="" if is_new else UNKNOWN)
        self._link_own(path)

    def note_folder(self, path: str) -> None:
        """Record that the job has created a directory."""
        if not os.path.isdir(self.own(path)):
            self._clear(self.own(path))
            os.mkdir(self.own(path))
        self.add("mkdir", path, before="")

    def _link_own(self, path: str) -> None:
        self._clear(self.own(path))
        with contextlib.suppress(OSError):  # the job's end then makes a copy
            _link(path, self.own(path))

    def _keep_previous(self, path: str, present: os.stat_result | None) -> str:
        """Keep the project's version for the jobs that must still read it. Return `Entry.before`."""
        if present is None:
            return ""
        if any(each.job == self.job.id for each in self.journal.of_path.get(path, ())):
            return UNKNOWN  # it is a job's
        kept = self.journal.previous(self.job.id, path)
        with contextlib.suppress(OSError):
            self._clear(kept)
            _link(path, kept)
            return kept
        return UNKNOWN

    def replace(self, path: str) -> bool:
        """Give the project the job's new version. Return False if it must be written in place instead."""
        own, present = self.own(path), status_of(path)
        if present is not None and self._would_undo_edit(path):
            self.add("write", path, is_placed=False)
            return True
        continues = self._continues(path, present)
        self.add("write", path, continues=continues, before=self._keep_previous(path, present))
        try:
            self.put(own, path)
        except OSError:  # the disk has no hard links
            os.unlink(own)
            return False
        return True

    def _would_undo_edit(self, path: str) -> bool:
        """Return whether the user has changed a file after the submission, and so after the job's write."""
        is_edited = self.seen.get(path, ()) is None or self._edited_at.get(path, math.inf) < self.began_at
        if is_edited:
            self.announce(path)
        return is_edited

    def _continues(self, path: str, present: os.stat_result | None) -> bool:
        has_read = present is not None and self.seen.pop(path, None) == version_of(present)
        return has_read and (path in self.shared or not self.job.is_alone)

    def put(self, source: str, path: str) -> None:
        """Make `path` a hard link to `source`, in one step."""
        draft = os.path.join(self.journal.folder_of(self.job.id), "draft")
        self._clear(draft)
        _link(source, draft)
        os.replace(draft, path)

    @contextlib.contextmanager
    def removing(self, path: str) -> Iterator[bool]:
        """Record the removal of a path in the block. Yield whether the project's version is the job's."""
        with self.journal.locked():
            place, present = self.place_of(path), status_of(path)
            if place is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            is_placed = place == path or is_same(present, status_of(place))
            before = UNKNOWN
            if self.job.is_alone:  # any other job must be able to free the disk
                before = self.job.folder if os.path.isdir(path) else self._keep_previous(path, present)
            yield is_placed
            if self.job.is_alone or path in self.journal.of_path or path.endswith(SUFFIXES):
                self.add("remove", path, is_placed=not os.path.lexists(path), before=before)
                with contextlib.suppress(OSError):
                    os.unlink(self.own(path))
            self.seen.pop(path, None)
            if present is None or not stat.S_ISREG(present.st_mode):
                self.plain_folders.clear()

    def move(self, source: str, path: str, rename: Callable[[], object] | None) -> None:
        """Make a file the job's version of `path`. `rename` does that if the file is in the project."""
        own, present = self.own(path), status_of(path)
        if rename is not None and self.is_key(path):
            rename()
            self.note_change(path, "change")
            return
        self._may_write(path, present)
        self.place_of(path)  # this finds an edit
        self._clear(own)
        if rename is None:
            shutil.copy2(source, own)
            if not self.replace(path):
                shutil.copy2(source, path)
        elif present is not None and self._would_undo_edit(path):
            shutil.move(source, own)
            self.add("write", path, is_placed=False)
        else:
            continues = self._continues(path, present)
            self.add("write", path, continues=continues, before=self._keep_previous(path, present))
            rename()
            self._link_own(path)


def _link(source: str, target: str) -> None:
    if os.name == "nt":
        raise OSError("Windows cannot replace a file that is open")
    os.link(source, target, follow_symlinks=False)


def status_of(path: str) -> os.stat_result | None:
    """Return the status of a path itself, or None if there is none."""
    try:
        return os.lstat(path)
    except OSError:
        return None


def is_same(one: os.stat_result | None, other: os.stat_result | None) -> bool:
    """Return whether two paths have one file."""
    return one is not None and other is not None and os.path.samestat(one, other)


def version_of(status: os.stat_result | None) -> tuple[int, ...]:
    """Return what changes when a file is written."""
    return () if status is None else (status.st_ino, status.st_size, status.st_mtime_ns)


def has_content(path: str, other: str) -> bool:
    """Return whether a file has the content of another."""
    with contextlib.suppress(OSError), open(path, "rb") as file, open(other, "rb") as wanted:
        while piece := wanted.read(1 << 20):
            if file.read(len(piece)) != piece:
                return False
        return not file.read(1)
    return False
