"""Add what a job has appended at its own path to the shared file, since jobs may keep one log together."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import Any, Final

from lakeshore.outputs.layout import Ledger
from lakeshore.outputs.location import hashed
from lakeshore.tracking import accesses

_TABLES: Final = (".csv", ".tsv")
_NUMBER: Final = re.compile(rb"(?:^|[,;\t])\s*[-+.]?\d")
_HEADER_BYTES: Final = 1 << 20
_PIECE_BYTES: Final = 1 << 20


class Appends:
    """For each own file that a job appends to, the offset of the data that the shared file lacks."""

    def __init__(self, ledger: Ledger, job: str) -> None:
        self._root = ledger.root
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
                elif name.endswith(_TABLES):  # a job that finds no table begins one with a header
                    self._set(name, 0)

    def _set(self, name: str, offset: int) -> None:
        self._offsets.mkdir(exist_ok=True)
        (self._offsets / hashed(name)).write_text(str(offset))

    def forget(self, name: str) -> None:
        """Record that the job's file replaces the shared one."""
        (self._offsets / hashed(name)).unlink(missing_ok=True)
        self._mark_of_merge(name).unlink(missing_ok=True)

    def _mark_of_merge(self, name: str) -> Path:
        return self._offsets / f"{hashed(name)}-merged"

    def _offset_of(self, name: str) -> int | None:
        """Return where the data that the shared file lacks begins, or None if the job replaces that file."""
        if not (self._offsets / hashed(name)).exists():
            return None
        offset = int((self._offsets / hashed(name)).read_text() or 0)
        if offset == 0 or self._mark_of_merge(name).exists():
            return offset
        # An earlier attempt has written the beginning. If it did not append, the end is useless by itself.
        if have_same_start(self._own / name, self._root / name, offset):
            return offset
        return 0 if name.endswith(_TABLES) else None

    def has(self, name: str) -> bool:
        """Return whether the job has appended to a file instead of replacing it."""
        return self._offset_of(name) is not None

    def merge(self, name: str) -> None:
        """Append the job's new data to the shared file, without repeating the header of a table."""
        offset = self._offset_of(name) or 0
        end = append_rows(self._own / name, self._root / name, offset)
        self._mark_of_merge(name).touch()
        self._set(name, end)


def append_rows(source: Path, target: Path, offset: int) -> int:
    """Append a file from `offset` on, without repeating the header of a table. Return the file's size."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as own, target.open("a+b") as shared:
        if offset == 0 and target.name.endswith(_TABLES):
            shared.seek(0)
            first = shared.readline(_HEADER_BYTES)
            if own.readline(_HEADER_BYTES) == first and not _NUMBER.search(first):
                offset = len(first)
        own.seek(offset)
        shared.seek(0, os.SEEK_END)
        shutil.copyfileobj(own, shared)
        return own.tell()


def have_same_start(first: Path, second: Path, n_bytes: int) -> bool:
    """Return whether two files exist, and begin with the same `n_bytes`."""
    with contextlib.suppress(FileNotFoundError), first.open("rb") as one, second.open("rb") as other:
        sizes = (min(_PIECE_BYTES, n_bytes - start) for start in range(0, n_bytes, _PIECE_BYTES))
        return all(one.read(size) == other.read(size) for size in sizes)
    return False
