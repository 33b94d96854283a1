"""Record how a job uses files, so that a later run can name those that have changed."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass, field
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


@dataclass(slots=True)
class Recorded:
    """What a job has recorded so far, by path. An attempt that resumes continues with it.

    Attributes
    ----------
    read : dict
        The stamp of each input from before it was first read, or None for a missing one.
    written : set of str
        What the job has written or removed.
    observed : set of str
        What other programs have changed. Only stored snapshots have any, and `Reads.inherit` ignores them.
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

    Attributes
    ----------
    refresh : callable
        Records the accesses that an observer has not passed on yet.
    """

    def __init__(self, send: Callable[[dict[str, FileUse]], None], named: Iterable[str]) -> None:
        self.refresh: Callable[[], None] = lambda: None
        self._send = send
        self._lock = Lock()
        self._room = HASHED_BYTES
        self._record = Recorded()
        self._unsent: dict[str, FileUse] = {}
        self._by_import: dict[str, bool] = {}  # whether an import has used an input, if Python reported it
        self._in_use = stamps.open_files()
        for path in named:
            self._record.named[path] = self._stamp(path)
            self._report(path, FileUse("maybe", self._record.named[path]))

    @property
    def set_by_imports(self) -> set[str]:
        """The environment variables that modules have set while they were imported."""
        return self._record.set_by_imports

    def changed(self) -> set[str]:
        """Return the paths that the job has written or removed, and the named ones that have changed."""
        named = self._record.named.copy()
        return self._record.written | {path for path, before in named.items() if _has_changed(path, before)}

    def is_output(self, path: str, use: FileUse) -> bool:
        """Return whether a use describes a path as the job has left it, rather than as it has found it."""
        record = self._record
        return use.kind == "output" or path in record.written or _was_removed(path, record)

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

    def _note_read(self, path: str) -> None:
        record = self._record
        # What the job wrote itself is no input.
        if path in record.read or path in record.written or self._is_full(record.read):
            return
        stamp = record.named.get(path) or self._stamp(path)
        record.read[path] = stamp
        # Whether the job only reads a database is known at its end.
        use = FileUse("exists") if path in record.databases else FileUse("read", stamp)
        self._report(path, use, is_urgent=True)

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
        if path not in self._record.written and not os.path.lexists(path):
            self._record.created.add(path)

    def note_look(self, path: str, *, exists: bool) -> None:
        """Record that the job has checked whether a path exists."""
        known = self._record.others.get(path)
        if known is None or (exists and known == FileUse("read")):
            self._note_other(path, FileUse("exists" if exists else "read"))

    def _note_time(self, path: str) -> None:
        record = self._record
        if path not in record.timed and path not in record.written and not self._is_full(record.timed):
            record.timed[path] = stamps.time_stamp_of(path)
            self._report(path, FileUse("read", record.timed[path]))

    def _note_name(self, path: str) -> None:
        record = self._record
        if path in record.named or path in record.written or len(record.named) >= MOST_FILES:
            return
        stamp = stamp_of(path)
        if stamp is not None and not stamp.is_folder:
            record.named[path] = stamp

    def _note_other(self, path: str, use: FileUse, *, is_bounded: bool = True) -> None:
        record = self._record
        if is_bounded and self._is_full(record.others):
            return
        record.others[path] = use
        if path not in record.read and path not in record.timed and path not in record.written:
            self._report(path, use)

    def note_earlier(self, inputs: Mapping[str, FileUse]) -> None:
        """Record the `inputs` of an earlier job, whose content this job may get from memory."""
        for path, use in inputs.items():
            self._note_other(path, use)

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
        uses = {path: use for path, use in record.others.items() if use.kind == "maybe"}
        uses |= {path: FileUse("maybe", stamp) for path, stamp in record.read.items()}
        with_changes = set(map(_parent, record.written))
        return {
            path: use
            for path, use in uses.items()
            # The sources of modules are compared separately.
            if not (path.endswith(".py") or path in record.written or path in with_changes)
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
        uses |= dict.fromkeys(record.databases, FileUse("exists"))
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
        databases = {path: record.read.get(path) for path in record.databases}
        record.written.update(path for path, before in databases.items() if _has_changed(path, before))
        uses = unsent | {path: FileUse("read", before) for path, before in databases.items()}
        uses |= self._unobserved(record) | self._listings(record) | self._changes(record)
        with_changes = set(map(_parent, record.written))
        for path, stamp in record.timed.items():
            if path in with_changes:  # the job's own files have changed the time of this directory
                uses[path] = FileUse("read", stamps.time_stamp_of(path))
            elif path not in record.written:
                uses[path] = FileUse("read", stamp)
        return uses

    def _unobserved(self, record: Recorded) -> dict[str, FileUse]:
        """Return the uses of the files that the job named, but was not seen to use."""
        uses = {}
        for path, before in record.named.items():
            if path in record.read or path in record.written:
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
        for path in record.written:
            before = record.read.get(path)
            now = self._stamp(path)
            if now is None:
                uses[path] = FileUse("unused" if path in record.created else "read")
            elif now.is_folder:
                uses[path] = FileUse("exists")
            else:
                uses[path] = FileUse("read" if before is not None else "output", now)
        return uses

    def _listings(self, record: Recorded) -> dict[str, FileUse]:
        """Return the uses of directories. The job's own new files must not make it stale."""
        with_inputs = {_parent(path) for path in record.read if path not in record.written}
        with_outputs = set(map(_parent, record.written))
        listed = {path: use for path, use in record.others.items() if path not in record.read}
        removed = {folder for folder in with_inputs if _was_removed(folder, record)}
        for path, stamp in record.read.items():  # most files of a data set need no second look
            if stamp is not None and (stamp.is_folder or path in record.written or _parent(path) in removed):
                listed[path] = FileUse("read", stamp)
        uses = {}
        for path, use in listed.items():
            if use.kind == "exists" and not os.path.lexists(path):  # such as a temporary directory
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


def _parent(path: str) -> str:
    return path.rpartition(os.sep)[0]


def _has_changed(path: str, before: Stamp | None) -> bool:
    """Return whether a file has appeared, or has another size or time than its stamp."""
    now = stamps.time_stamp_of(path)
    return now is not None and (before is None or not now.has_size_and_time_of(before))


def _was_removed(path: str, record: Recorded) -> bool:
    """Return whether the job has removed or renamed one of the directories above a path."""
    while path:
        if path in record.written:
            return True
        path = _parent(path)
    return False
