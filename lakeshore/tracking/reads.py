"""Record how a job uses files, so that a later run can detect a stale result.

An access that Python reports is certainly the job's. One that was only *observed* in a directory may be that
of any program. An observed change to one of the job's inputs may therefore be the user's edit, so that file
keeps the stamp with which it was read.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from lakeshore.base.locks import Lock
from lakeshore.tracking import stamps
from lakeshore.tracking.accesses import Access, is_importing
from lakeshore.tracking.stamps import FileUse, Stamp, stamp_of

MOST_FILES: Final = 200_000
"""The maximum number of files recorded for a job."""
HASHED_BYTES: Final = 512 * 1024 * 1024
"""The total bytes per job that get a digest. Further files have only their size and time."""
TOO_MANY: Final = ""
"""The path that is recorded if the job used more than `MOST_FILES` files."""
_SENT_AT_ONCE: Final = 100
"""The number of files that are each sent without delay. Later ones wait for `Reads.flush`."""
_CHANGING: Final = FileUse("changing")
_MOST_TIMED: Final = 10_000
_POSSIBLE_INPUTS: Final = ("maybe", "pattern", "tree", "unverified")


@dataclass(slots=True)
class Recorded:
    """What a job has recorded so far, by path. An attempt that resumes continues with it.

    Attributes
    ----------
    read : dict
        The stamp of each input from before it was first read, or None for a missing one.
    written, observed : set of str
        What the job has certainly written or removed, and what some program has.
    created : set of str
        Those of them that did not exist before, so that their absence at the end is no result.
    named : dict
        The first stamp of each file that the cell names. C code may use it without being observed.
    databases : set of str
        The SQLite files that the job has opened. Changes to them are its own.
    timed : dict
        The stamps of the files whose times the job may have used.
    others : dict
        The uses that apply unless the path is one of the above.
    set_by_imports : set of str
        The environment variables that modules have set while they were imported.
    """

    read: dict[str, Stamp | None] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    observed: set[str] = field(default_factory=set)
    created: set[str] = field(default_factory=set)
    named: dict[str, Stamp | None] = field(default_factory=dict)
    databases: set[str] = field(default_factory=set)
    timed: dict[str, Stamp | None] = field(default_factory=dict)
    others: dict[str, FileUse] = field(default_factory=dict)
    set_by_imports: set[str] = field(default_factory=set)

    def has_changed(self, path: str) -> bool:
        """Return whether a path was written or removed during the job."""
        return path in self.written or path in self.observed

    def copy(self) -> Recorded:
        """Return a copy that later accesses do not change."""
        return Recorded(*(getattr(self, name).copy() for name in self.__slots__))


class Reads:
    """Record a stamp of each file before the job first reads it.

    Parameters
    ----------
    send : callable
        Receives uses by path while the job runs, so that a new kernel can check a job that has not finished.
        A later use of a path replaces an earlier one.
    named : iterable of str
        The paths that the cell and its variables name, whether or not they exist.
    uses_times : bool
        Whether the cell's code asks for the times of files in a way that cannot be observed.

    Attributes
    ----------
    copying : callable
        Returns a context in which lakeshore can read a file without making it an input.
    refresh : callable
        Records the accesses that an observer has not passed on yet.
    has_commands : bool
        Whether the user's code has started a program.
    has_entropy : bool
        Whether the job has taken random bytes from the system.
    """

    def __init__(
        self, send: Callable[[dict[str, FileUse]], None], named: Iterable[str], *, uses_times: bool = False
    ) -> None:
        self.copying: Callable[[str], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        self.refresh: Callable[[], None] = lambda: None
        self.has_commands = False
        self.has_entropy = False
        self._send = send
        self._uses_times = uses_times
        self._lock = Lock()
        self._room = HASHED_BYTES
        self._record = Recorded()
        self._open: dict[str, Stamp | None] = {}
        self._unsent: dict[str, FileUse] = {}
        self._by_import: dict[str, bool] = {}  # whether an import has used an input, if Python reported it
        self._next_glob: tuple[str, str] | None = None
        self._globs: dict[str, set[str]] = {}  # for the directories that were listed in no other way
        self._in_use = stamps.open_files()
        for path in named:
            self._record.named[path] = self._stamp(path)
            self._report(path, FileUse("maybe", self._record.named[path]))
            self._note_times(path)

    @property
    def set_by_imports(self) -> set[str]:
        """The environment variables that modules have set while they were imported."""
        return self._record.set_by_imports

    def written(self) -> set[str]:
        """Return the paths that the job has certainly written or removed."""
        return self._record.written | self._record.databases

    def has_written(self, path: str) -> bool:
        """Return whether Python has written or removed a path, so that further uses of it add nothing."""
        return path in self._record.written

    def changed(self) -> set[str]:
        """Return the paths that were written or removed during the job."""
        return self._record.written | self._record.observed

    def is_output(self, path: str, use: FileUse) -> bool:
        """Return whether a use describes a path as the job has left it, rather than as it has found it."""
        record = self._record
        return use.kind == "output" or record.has_changed(path) or _was_removed(path, record)

    def first_stamp(self, path: str) -> Stamp | None:
        """Return the stamp of a file that the job has read before any change, or None."""
        return self._record.read.get(path)

    def _stamp(self, path: str) -> Stamp | None:
        stamp = stamp_of(path, hashed_bytes=self._room, in_use=self._in_use)
        if stamp is not None and stamp.digest is not None:
            self._room -= stamp.size_bytes
        return stamp

    def note(self, access: Access, path: str) -> None:
        """Record one of the job's accesses. This is the listener for `accesses.watching`."""
        record = self._record
        if access == "read":
            self._note_user(path)
            self._note_purpose(path)
            self._note_read(path)
        elif access in ("write", "append", "remove"):
            self._note_write(path, FileUse("unused" if access == "remove" else "changing"))
        elif access == "mkdir":
            self._note_if_new(path)
            self.note_look(path, exists=True)
        elif access == "look":
            self.note_look(path, exists=os.path.lexists(path))
        elif access == "time":
            self._note_time(path)
        elif access == "database":
            record.databases.add(path)
        elif access in ("name", "argument"):
            self._note_name(path)
        elif access == "import's setting":
            record.set_by_imports.add(path)
        elif access == "setting":
            record.set_by_imports.discard(path)

    def _is_full(self, paths: Sized) -> bool:
        if len(paths) < MOST_FILES:
            return False
        if TOO_MANY not in self._record.others:
            self._note_other(TOO_MANY, FileUse("read"), is_bounded=False)
        return True

    def _note_user(self, path: str) -> None:
        if not self._by_import.get(path) and len(self._by_import) < MOST_FILES:
            self._by_import[path] = is_importing()

    def _note_purpose(self, path: str) -> None:
        announced = self._next_glob
        self._next_glob = None
        if announced is None or announced[0] != path:
            self._globs.pop(path, None)
        elif path in self._globs or path not in self._record.read:
            self._globs.setdefault(path, set()).add(announced[1])

    def _note_read(self, path: str) -> None:
        record = self._record
        # What the job wrote itself is no input.
        if path in record.read or record.has_changed(path) or self._is_full(record.read):
            return
        stamp = record.named.get(path) or self._stamp(path)
        record.read[path] = stamp
        self._report(path, FileUse("read", stamp), is_urgent=True)
        self._note_times(path)

    def note_if_created(self, path: str) -> bool:
        """Record a write, and return True, if it creates a file that the job knows nothing about."""
        record = self._record
        is_known = path in record.read or path in record.named or path in record.observed
        if is_known or len(record.written) >= MOST_FILES or os.access(path, os.F_OK):
            return False
        record.created.add(path)
        record.written.add(path)
        self._report(path, _CHANGING)
        return True

    def _note_write(self, path: str, use: FileUse) -> None:
        record = self._record
        if path in record.written and use.kind == "changing":
            return
        if not self._is_full(record.written):
            self._note_if_new(path)
            record.written.add(path)
            # The job's own change must not look like somebody else's to a kernel that attaches.
            self._report(path, use, is_urgent=path in record.read or path in record.named)

    def _note_if_new(self, path: str) -> None:
        if not self._record.has_changed(path) and not os.path.lexists(path):
            self._record.created.add(path)

    def note_look(self, path: str, *, exists: bool) -> None:
        """Record that the job has checked whether a path exists."""
        known = self._record.others.get(path)
        if known is None or (exists and known == FileUse("read")):
            self._note_other(path, FileUse("exists" if exists else "read"))

    def _note_time(self, path: str) -> None:
        record = self._record
        if path not in record.timed and not record.has_changed(path) and not self._is_full(record.timed):
            record.timed[path] = stamps.time_stamp_of(path)
            self._report(path, FileUse("read", record.timed[path]))

    def _note_times(self, path: str) -> None:
        """Record the times of a file or of a directory's entries, if the cell may ask for them."""
        if not self._uses_times:
            return
        try:
            paths = [f"{path}{os.sep}{name}" for name in stamps.names_in(path)]
        except NotADirectoryError:
            paths = [path]
        except OSError:
            return
        for each in islice(paths, _MOST_TIMED):
            self._note_time(each)

    def _note_name(self, path: str) -> None:
        record = self._record
        if path in record.named or record.has_changed(path) or len(record.named) >= MOST_FILES:
            return
        stamp = stamp_of(path)  # reading it now would be observed as the job's own access
        if stamp is not None and not stamp.is_folder:
            record.named[path] = stamp

    def _note_other(self, path: str, use: FileUse, *, is_bounded: bool = True) -> None:
        record = self._record
        if is_bounded and self._is_full(record.others):
            return
        record.others[path] = use
        if path not in record.read and path not in record.timed and not record.has_changed(path):
            self._report(path, use, is_urgent=use.kind == "unverified")

    def note_unverified(self, what: str) -> None:
        """Record an input that cannot be checked later, as a phrase such as "the network"."""
        self._note_user(what)
        if what not in self._record.others:
            self._note_other(what, FileUse("unverified"), is_bounded=False)

    def note_possible(self, path: str, stamp: Stamp | None = None) -> None:
        """Record a file that the job may read without being observed."""
        self._note_other(path, FileUse("maybe", stamp or stamp_of(path)))

    def note_pattern(self, pattern: str) -> None:
        """Record the matches of a glob pattern that the job may expand without being observed."""
        matches = stamps.matches_of(pattern)
        if matches:
            self._note_other(pattern, FileUse("pattern", stamps.stamp_of_names(matches)))

    def note_unobserved(self, folders: Iterable[str], started_ns: int, ended_ns: int | None = None) -> None:
        """Record directories below which the job may use any file without being observed."""
        for folder in folders:
            # The separator keeps this apart from the other uses of the directory.
            self._note_other(folder + os.sep, FileUse("tree", period=(started_ns, ended_ns or started_ns)))

    def note_earlier(self, inputs: Mapping[str, FileUse]) -> None:
        """Record the `inputs` of an earlier job, whose content this job may get from memory."""
        for path, use in inputs.items():
            self._note_other(path, use)

    def note_glob(self, folder: str, pattern: str) -> None:
        """Record that the next listing of a directory only serves to match its names against a pattern."""
        self._next_glob = (folder, pattern)

    def note_ambiguous(self, path: str) -> None:
        """Record a changed file that may be an output, or an input that somebody has edited."""
        self._note_other(path, FileUse("ambiguous"))

    def note_unused(self, path: str) -> None:
        """Withdraw `note_possible`."""
        self._note_other(path, FileUse("unused"))

    def note_open(self, path: str) -> None:
        """Record that some program has a file open, which it may still turn out to write."""
        record = self._record
        if path not in self._open and path not in record.read and not record.has_changed(path):
            self._open[path] = record.named.get(path) or stamp_of(path)
            self._report(path, FileUse("maybe", self._open[path]))

    def is_open(self, path: str) -> bool:
        """Return whether `note_open` has recorded a file."""
        return path in self._open

    def note_observed_read(self, path: str) -> None:
        """Record that some program has read a file."""
        record = self._record
        if path in record.read or record.has_changed(path):
            return
        first = self._open.get(path) or record.named.get(path)
        if first is not None and not stamps.is_unchanged(path, first):
            record.read[path] = first  # it has been replaced since it was opened
            self._report(path, FileUse("read", first))
            return
        if first is not None and first.digest is None:
            record.named.pop(path, None)
        if first is not None:
            self._in_use = stamps.open_files()
        self._note_read(path)

    def note_observed_listing(self, folder: str) -> None:
        """Record that some program has listed a directory."""
        known = self._record.others.get(folder)
        if (known is None or known.kind != "maybe") and not self._record.has_changed(folder):
            self.note_possible(folder)
            self._note_times(folder)

    def note_observed_change(self, path: str, *, is_new: bool = False) -> None:
        """Record that some program has written or removed a path."""
        record = self._record
        if path in record.databases:
            self._note_write(path, FileUse("changing"))
        if record.has_changed(path) or self._is_full(record.observed):
            return
        record.observed.add(path)
        if is_new:
            record.created.add(path)
        if path not in record.read:
            self._report(path, FileUse("unused"), is_urgent=path in record.named)
            return
        before = record.read[path]
        if before is not None and stamps.is_unchanged(path, before):
            record.others[path] = FileUse("ambiguous")  # the stamp was taken too late

    def _report(self, path: str, use: FileUse, *, is_urgent: bool = False) -> None:
        with self._lock:
            self._unsent[path] = use
        if is_urgent and len(self._record.read) <= _SENT_AT_ONCE:
            self.flush()

    def flush(self) -> None:
        """Send the uses that are waiting."""
        with self._lock:  # also while sending, so that a later use of a path cannot overtake this one
            unsent = self._unsent
            self._unsent = {}
            if unsent:
                self._send(unsent)

    def recorded(self) -> Recorded:
        """Return a copy of what has been recorded so far."""
        self.refresh()
        return self._record.copy()

    def inputs(self) -> dict[str, FileUse]:
        """Return the data that the job has read and not changed, as uses of a job that may get it too."""
        record = self._record
        uses = {path: use for path, use in record.others.items() if use.kind in _POSSIBLE_INPUTS}
        uses |= {path: FileUse("maybe", stamp) for path, stamp in record.read.items()}
        with_changes = set(map(_parent, self.changed()))
        return {
            path: use
            for path, use in uses.items()
            # The sources of modules are compared separately.
            if not (path.endswith(".py") or record.has_changed(path) or path in with_changes)
        }

    def inputs_of_imports(self) -> dict[str, FileUse]:
        """Return the `inputs` that an import has used, or may have used through C code."""
        return {path: use for path, use in self.inputs().items() if self._by_import.get(path, True)}

    def inherit(self, earlier: Recorded) -> None:
        """Continue the record of an earlier attempt, and send it again, since a reader sees only the last."""
        record = self._record
        record.named.clear()  # a named file that did not exist at first is one that the job has written since
        for name in record.__slots__:
            getattr(record, name).update(getattr(earlier, name))
        uses = record.others | {path: FileUse("read", stamp) for path, stamp in record.read.items()}
        uses |= dict.fromkeys(record.observed - record.read.keys(), FileUse("unused"))
        uses |= dict.fromkeys(record.written, FileUse("changing"))
        with self._lock:
            self._unsent |= uses
        self.flush()

    def rest(self) -> dict[str, FileUse]:
        """Return the uses that have not been sent, including those that are only known at the end."""
        with self._lock:
            unsent = self._unsent
            self._unsent = {}
        self._in_use = stamps.open_files()
        record = self._record.copy()
        uses = unsent | self._unobserved(record) | self._listings(record)
        uses |= self._searches_for_outputs(record) | self._changes(record)
        with_changes = set(map(_parent, record.written | record.observed))
        for path, stamp in record.timed.items():
            if path in with_changes:  # the job's own files have changed the time of this directory
                uses[path] = FileUse("read", stamps.time_stamp_of(path))
            elif not record.has_changed(path):
                uses[path] = FileUse("read", stamp)
        return uses

    def _unobserved(self, record: Recorded) -> dict[str, FileUse]:
        """Return the uses of the files that the job named, but was not seen to use."""
        uses = {}
        for path, before in record.named.items():
            if path in record.read or record.has_changed(path) or _is_ambiguous(record, path):
                continue
            now = stamp_of(path)
            if now is None:
                uses[path] = record.others.get(path, FileUse("read" if before else "maybe"))
            elif before is None or not now.has_size_and_time_of(before):
                uses[path] = FileUse("output", self._stamp(path) or now)
            else:
                uses[path] = FileUse("read", before if before.digest else self._stamp(path))
        return uses

    def _changes(self, record: Recorded) -> dict[str, FileUse]:
        """Return the final state of what was written or removed."""
        uses = {}
        for path in record.written | record.observed:
            before = record.read.get(path)
            if path not in record.written and before is not None:
                uses[path] = record.others[path] if _is_ambiguous(record, path) else FileUse("read", before)
                continue
            now = self._stamp(path)
            if now is None:
                uses[path] = FileUse("unused" if path in record.created else "read")
            elif now.is_folder:
                uses[path] = FileUse("exists")
            else:
                uses[path] = FileUse("read" if before is not None else "output", now)
        return uses

    def _listings(self, record: Recorded) -> dict[str, FileUse]:
        """Return the uses of directories and patterns. The job's own new files must not make it stale."""
        with_inputs = {_parent(path) for path in record.read if path not in record.written}
        with_outputs = set(map(_parent, record.written))
        listed = {path: use for path, use in record.others.items() if path not in record.read}
        removed = {folder for folder in with_inputs if _was_removed(folder, record)}
        for path, stamp in record.read.items():  # most files of a data set need no second look
            if stamp is not None and (stamp.is_folder or path in record.written or _parent(path) in removed):
                listed[path] = FileUse("read", stamp)
        uses = {}
        for path, use in listed.items():
            if use.kind == "pattern":
                uses[path] = _use_of_pattern(path, record)
            elif use.kind == "exists" and not os.path.lexists(path):  # such as a temporary directory
                uses[path] = FileUse("unused")
            elif use.stamp is not None and (use.stamp.is_folder or use.kind == "read"):
                now = stamp_of(path)
                if now is None and _was_removed(path, record):
                    uses[path] = FileUse("read")
                elif use.stamp.is_folder and path in with_inputs and path not in with_outputs:
                    uses[path] = FileUse("read", use.stamp)  # a file that was added meanwhile is new data
                elif use.stamp.is_folder and path in with_outputs and path not in with_inputs:
                    uses[path] = FileUse("maybe", now)  # loggers list it to number their own directory
                elif use.stamp.is_folder:
                    uses[path] = FileUse(use.kind, now)
        return uses

    def _searches_for_outputs(self, record: Recorded) -> dict[str, FileUse]:
        """Return the uses of the directories in which the job has only searched for files of its own.

        A `Trainer` finds its old checkpoints in this way. Other files in its directory do not concern it.
        """
        uses = {}
        for folder, patterns in self._globs.items():
            inside = f"{folder}{os.sep}"
            has_outputs = any(path.startswith(inside) for path in record.written | record.observed)
            has_inputs = any(_parent(path) == folder for path in record.read if not record.has_changed(path))
            if has_outputs and not has_inputs:
                uses[folder] = FileUse("exists")
                for pattern in patterns:
                    whole = glob.escape(inside) + pattern
                    uses[whole] = FileUse("pattern", stamps.stamp_of_names(stamps.matches_of(whole)))
        return uses


def _parent(path: str) -> str:
    return path.rpartition(os.sep)[0]


def _is_ambiguous(record: Recorded, path: str) -> bool:
    return record.others.get(path) == FileUse("ambiguous")


def _was_removed(path: str, record: Recorded) -> bool:
    """Return whether the job has removed or renamed one of the directories above a path."""
    while path:
        if path in record.written:
            return True
        path = _parent(path)
    return False


def _use_of_pattern(pattern: str, record: Recorded) -> FileUse:
    with contextlib.suppress(OSError):
        matches = stamps.matches_of(pattern)
        inputs = [path for path in matches if not record.has_changed(path)]
        if any(path in record.read or path in record.others for path in inputs):
            return FileUse("pattern", stamps.stamp_of_names(matches))
    return FileUse("unused")
