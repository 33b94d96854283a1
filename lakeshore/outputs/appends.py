"""Add what a job has appended at its own path to the shared file, since jobs may keep one log together."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any, Literal

from lakeshore.base import posix
from lakeshore.outputs import recorded_changes, rows
from lakeshore.outputs.layout import Ledger
from lakeshore.outputs.location import hashed
from lakeshore.tracking import accesses


class Appends:
    """For each own file that a job appends to, the offset of the data that the shared file lacks."""

    def __init__(self, ledger: Ledger, job: str) -> None:
        self._root = ledger.root
        self._folder = ledger.folder
        self._own = ledger.base_of(job, is_own=True)
        self._offsets = ledger.folder_of(job) / "appended"
        self._overwritten: set[str] = set()

    def watch(self, stack: contextlib.ExitStack) -> None:
        """Notice how this process opens the job's own files, until `stack` is closed."""
        stack.enter_context(accesses.watching_events(self._on_open, ("open",)))
        accesses.skip_reads(self._on_open)

    def _on_open(self, _: str, arguments: tuple[Any, ...]) -> None:
        given, _, flags = arguments
        if isinstance(given, int) or not flags & accesses.WRITING:
            return
        path = Path(accesses.absolute(given))
        if not path.is_relative_to(self._own):
            return
        name = path.relative_to(self._own).as_posix()
        with accesses.unobserved():
            if flags & os.O_TRUNC:
                self._overwritten.add(name)
                self.forget(name)
            elif flags & os.O_APPEND and not (self._offsets / hashed(name)).exists():
                if name not in self._overwritten:
                    self._set(name, path.stat().st_size if path.exists() else 0)
                elif rows.has_suffix(name, rows.TABLES):  # a job that finds no table begins one with a header
                    self._set(name, 0)
                    self._mark(name, "created").touch()

    def _set(self, name: str, offset: int) -> None:
        self._offsets.mkdir(exist_ok=True)
        suffix = f".{os.urandom(4).hex()}"  # the threads and ranks of a job may open the file at once
        posix.write_atomically(self._offsets / hashed(name), str(offset).encode(), suffix=suffix)

    def forget(self, name: str) -> None:
        """Record that the job's file replaces the shared one."""
        (self._offsets / hashed(name)).unlink(missing_ok=True)
        self._mark(name, "merged").unlink(missing_ok=True)

    def _mark(self, name: str, event: Literal["created", "merged"]) -> Path:
        return self._offsets / f"{hashed(name)}-{event}"

    def _offset_of(self, name: str) -> int | None:
        """Return where the data that the shared file lacks begins, or None if the job replaces that file."""
        if not (self._offsets / hashed(name)).exists():
            return None
        offset = int((self._offsets / hashed(name)).read_text() or 0)
        if offset == 0 or self._mark(name, "merged").exists():
            return offset
        # An earlier attempt has written the beginning. If it did not append, the end is useless by itself.
        if rows.have_same_start(self._own / name, self._root / name, offset):
            return offset
        return 0 if rows.has_suffix(name, rows.TABLES) else None

    def has(self, name: str) -> bool:
        """Return whether the job has appended to a file instead of replacing it."""
        return self._offset_of(name) is not None

    def merge(self, name: str) -> None:
        """Append the job's new data to the shared file. The caller holds the ledger's lock."""
        own, shared = self._own / name, self._root / name
        offset = self._offset_of(name) or 0
        self._set(name, offset)  # the mark makes the stored offset final
        self._mark(name, "merged").touch()
        shared.parent.mkdir(parents=True, exist_ok=True)
        n_skipped = 0
        if offset == 0:
            is_conditional = self._mark(name, "created").exists()
            n_skipped = rows.preamble_bytes(rows.start_of(own), shared, is_conditional=is_conditional)
        offset += n_skipped
        with own.open("rb") as file:
            file.seek(max(offset - 1, 0))
            continues_line = offset > n_skipped and file.read(1) != b"\n"
            file.seek(offset)
            if not continues_line:
                rows.end_last_line(shared, file.read(2), follows_preamble=n_skipped > 0)
        record, end = self._offsets / hashed(name), str(own.stat().st_size).encode()
        recorded_changes.append_end(self._folder, shared, own, offset, record=record, merged=end)
