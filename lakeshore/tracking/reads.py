"""Record the files that a cell's job depends on, so that a later run can detect a stale result."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

from lakeshore.locks import Lock
from lakeshore.operations.stored import OUTPUT
from lakeshore.tracking import accesses

MOST_FILES: Final = 200_000
"""The maximum number of files recorded for a job. A job that reads more is not reused automatically."""
HASHED_BYTES: Final = 512 * 1024 * 1024
"""The total bytes per job that are compared by content. Further files are compared by size and time."""
EXISTS: Final = "exists"
"""The stamp of a file that only has to exist, because the job checked for it or appended to it."""
TOO_MANY: Final = ""
"""The path that is recorded if the job read more than `MOST_FILES` files."""
_AT_ONCE: Final = 100
_EVERY: Final = 1.0


class Reads:
    """Record a stamp of each file before the job first reads it.

    Parameters
    ----------
    send : callable
        Receives stamps by path while the job runs. None withdraws the stamp of a file that the job changes.
    texts : iterable of str
        Strings in the cell and its variables. The files that they name may be read without an audit event.

    Attributes
    ----------
    set_by_imports : set of str
        The environment variables that modules have set while they were imported.
    """

    def __init__(self, send: Callable[[dict[str, Any]], None], texts: Iterable[str]) -> None:
        self._send, self._lock = send, Lock()
        self.set_by_imports: set[str] = set()
        self._room = HASHED_BYTES
        self._read: dict[str, accesses.Stamp] = {}
        self._written: dict[str, accesses.Access] = {}
        self._looked_at: set[str] = set()
        self._unsent: dict[str, Any] = {}
        self._timer: threading.Timer | None = None
        self._named = {path: self._stamp(path) for path in accesses.named_in(texts)}

    def _stamp(self, path: str) -> accesses.Stamp:
        stamp = accesses.stamp(path, self._room)
        self._room -= stamp[0] if stamp and stamp[2] is not None else 0
        return stamp

    def note(self, access: accesses.Access, path: str) -> None:
        """Record one access. This is the listener for `accesses.watching`."""
        if access == "import's setting":
            self.set_by_imports.add(path)
        elif access == "setting":
            self.set_by_imports.discard(path)
        elif access == "look" and len(self._looked_at) < MOST_FILES:
            self._looked_at.add(path)
        elif access == "name" and path not in self._named and len(self._named) < MOST_FILES:
            stamp = self._stamp(path)
            if stamp and stamp[1] is not None:  # a file that exists
                self._named[path] = stamp
        if access not in ("read", "write", "append") or path in self._written:
            return
        if access != "read":
            self._written[path] = access
            if path in self._read:
                self._report(path, None)
        elif path not in self._read:
            if len(self._read) >= MOST_FILES:
                path = TOO_MANY
            if path not in self._read:
                self._read[path] = self._named.get(path) or self._stamp(path)
                self._report(path, self._read[path])

    def _report(self, path: str, stamp: accesses.Stamp | None) -> None:
        with self._lock:
            self._unsent[path] = stamp
            if len(self._read) > _AT_ONCE:
                if self._timer is None:
                    self._timer = threading.Timer(_EVERY, self._flush)
                    self._timer.daemon = True
                    self._timer.start()
                return
        self._flush()

    def _flush(self) -> None:
        with self._lock:
            unsent, self._unsent, self._timer = self._unsent, {}, None
        if unsent:
            self._send(unsent)

    def rest(self) -> dict[str, Any]:
        """Return the stamps that have not been sent, including those that are only known at the end."""
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            rest, self._unsent = self._unsent, {}
        for path in self._looked_at.difference(self._read, self._written):
            rest[path] = EXISTS if os.path.lexists(path) else []
        for path, before in self._named.items():
            if path not in self._read and path not in self._written:
                is_same = accesses.stamp(path, -1)[:2] == before[:2]
                rest[path] = before if is_same else (now := self._stamp(path)) and {OUTPUT: now}
        for path, access in list(self._written.items())[:MOST_FILES]:
            if access == "append" and os.path.lexists(path):
                rest[path] = EXISTS
            elif now := self._stamp(path):
                rest[path] = now if path in self._read else {OUTPUT: now}
        for path, before in list(self._read.items()):
            # For a directory that the job wrote to, or a file that it removed, record the final state.
            if path not in self._written and before and (before[1] is None or not accesses.stamp(path, -1)):
                rest[path] = accesses.stamp(path, -1)
        return rest
