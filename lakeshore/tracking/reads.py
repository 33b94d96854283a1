"""Record how a job uses files, so that a later run can detect a stale result."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, NamedTuple

from lakeshore.locks import Lock
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.stamps import FileUse, Stamp, stamp_of

MOST_FILES: Final = 200_000
"""The maximum number of files recorded for a job."""
HASHED_BYTES: Final = 512 * 1024 * 1024
"""The total bytes per job that get a digest. Further files have only their size and time."""
TOO_MANY: Final = ""
"""The path that is recorded if the job read more than `MOST_FILES` files."""
_SENT_AT_ONCE: Final = 100
"""The number of files that are each sent without delay. Later ones are sent together."""
_SEND_SECONDS: Final = 1.0


class Recorded(NamedTuple):
    """What an attempt has recorded, for the attempt that continues it. The fields are those of `Reads`."""

    read: dict[str, Stamp | None]
    written: dict[str, Access]
    looked_at: set[str]
    named: dict[str, Stamp | None]
    set_by_imports: set[str]


class Reads:
    """Record a stamp of each file before the job first reads it.

    Parameters
    ----------
    send : callable
        Receives uses by path while the job runs, so that a new kernel can check a job that has not finished.
        A later use of a path replaces an earlier one.
    texts : iterable of str
        Strings in the cell and its variables. The files that they name may be read without an audit event.

    Attributes
    ----------
    set_by_imports : set of str
        The environment variables that modules have set while they were imported.
    """

    def __init__(self, send: Callable[[dict[str, FileUse]], None], texts: Iterable[str]) -> None:
        self.set_by_imports: set[str] = set()
        self._send = send
        self._lock = Lock()
        self._room = HASHED_BYTES
        self._read: dict[str, Stamp | None] = {}
        self._written: dict[str, Access] = {}
        self._looked_at: set[str] = set()
        self._unsent: dict[str, FileUse] = {}
        self._timer: threading.Timer | None = None
        self._named = {path: self._stamp(path) for path in accesses.named_in(texts)}

    def _stamp(self, path: str) -> Stamp | None:
        stamp = stamp_of(path, hashed_bytes=self._room)
        if stamp is not None and stamp.digest is not None:
            self._room -= stamp.size_bytes
        return stamp

    def note(self, access: Access, path: str) -> None:
        """Record one access. This is the listener for `accesses.watching`."""
        if access == "read":
            self._note_read(path)
        elif access in ("write", "append"):
            self._note_write(access, path)
        elif access == "look" and len(self._looked_at) < MOST_FILES:
            self._looked_at.add(path)
        elif access == "name":
            self._note_name(path)
        elif access == "import's setting":
            self.set_by_imports.add(path)
        elif access == "setting":
            self.set_by_imports.discard(path)

    def _note_read(self, path: str) -> None:
        if path in self._written or path in self._read:  # what the job wrote itself is no input
            return
        if len(self._read) >= MOST_FILES:
            path = TOO_MANY
            if path in self._read:
                return
        stamp = self._named.get(path) or self._stamp(path)
        self._read[path] = stamp
        self._report(path, FileUse("read", stamp))

    def _note_write(self, access: Access, path: str) -> None:
        if path in self._written:
            return
        self._written[path] = access
        if path in self._read:  # otherwise the job's own change would look like somebody else's
            self._report(path, FileUse("changing"))

    def _note_name(self, path: str) -> None:
        if path in self._named or len(self._named) >= MOST_FILES:
            return
        stamp = self._stamp(path)
        if stamp is not None and not stamp.is_folder:
            self._named[path] = stamp

    def _report(self, path: str, use: FileUse) -> None:
        with self._lock:
            self._unsent[path] = use
            if len(self._read) > _SENT_AT_ONCE:
                if self._timer is None:
                    self._timer = threading.Timer(_SEND_SECONDS, self._flush)
                    self._timer.daemon = True
                    self._timer.start()
                return
        self._flush()

    def _flush(self) -> None:
        with self._lock:
            unsent = self._unsent
            self._unsent = {}
            self._timer = None
        if unsent:
            self._send(unsent)

    def recorded(self) -> Recorded:
        """Return a copy of what has been recorded so far."""
        return Recorded(
            read=self._read.copy(),
            written=self._written.copy(),
            looked_at=self._looked_at.copy(),
            named=self._named.copy(),
            set_by_imports=self.set_by_imports.copy(),
        )

    def inherit(self, earlier: Recorded) -> None:
        """Continue the record of an earlier attempt, and send it again, since a reader sees only the last."""
        # A named file that did not exist at first is one that the job has written since.
        self._named = earlier.named
        self._read |= earlier.read
        self._written |= earlier.written
        self._looked_at |= earlier.looked_at
        self.set_by_imports |= earlier.set_by_imports
        with self._lock:
            for path, stamp in earlier.read.items():
                is_changing = path in self._written
                self._unsent[path] = FileUse("changing") if is_changing else FileUse("read", stamp)
        self._flush()

    def rest(self) -> dict[str, FileUse]:
        """Return the uses that have not been sent, including those that are only known at the end."""
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            unsent = self._unsent
            self._unsent = {}
        return unsent | self._looks() | self._unopened() | self._writes() | self._final_reads()

    def _looks(self) -> dict[str, FileUse]:
        """Return the uses of the files that the job only checked for."""
        uses = {}
        for path in self._looked_at.difference(self._read, self._written):
            if os.path.lexists(path):
                uses[path] = FileUse("exists")
            else:
                uses[path] = FileUse("read", None)
        return uses

    def _unopened(self) -> dict[str, FileUse]:
        """Return the uses of the files that the job named but did not open in Python. C code may have."""
        uses = {}
        for path, before in self._named.items():
            if path in self._read or path in self._written:
                continue
            now = stamp_of(path)
            if now is None:
                uses[path] = FileUse("read", None)
            elif before is not None and now.has_size_and_time_of(before):
                uses[path] = FileUse("read", before)
            else:
                uses[path] = FileUse("output", self._stamp(path) or now)
        return uses

    def _writes(self) -> dict[str, FileUse]:
        """Return the uses of the files that the job wrote and that still exist."""
        uses = {}
        for path, access in islice(self._written.copy().items(), MOST_FILES):
            if access == "append" and os.path.lexists(path):  # a log, which other runs extend as well
                uses[path] = FileUse("exists")
                continue
            now = self._stamp(path)
            if now is not None:
                uses[path] = FileUse("read" if path in self._read else "output", now)
        return uses

    def _final_reads(self) -> dict[str, FileUse]:
        """Return the final state of the directories that the job listed, and of the inputs that it removed.

        The job may have changed these itself, which must not make its result stale.
        """
        uses = {}
        for path, before in self._read.copy().items():
            if before is None or path in self._written:
                continue
            now = stamp_of(path)
            if before.is_folder or now is None:
                uses[path] = FileUse("read", now)
        return uses
