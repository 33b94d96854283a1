"""`FirstLog`: what an attempt changes before its first snapshot, and which files it has looked for.

Every cell has such a log, so its records go to a local file instead of costing a commit each.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import stat
import weakref
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, TypedDict

from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.remains import is_called_by_user
from lakeshore.cells.resume.files.undo_log import Change, Kind, UndoLog
from lakeshore.tracking.accesses import Access

_RECORDS: Final = "records"
_COPIED_BYTES: Final = 32 * 1024 * 1024
_MOST_PATHS: Final = 20_000

Use = Literal["missed", "loaded", "listed", "seen", "ignored"]
"""How a cell has used a path, in a way that may depend on what an earlier attempt left there.

``missed`` is the user's check for a path that does not exist. ``loaded`` is a read of a file that is missing,
that the user has checked for, or that the cell appends to. ``seen`` is any other use before a change.
``ignored`` means that the cell has appended to a file of an earlier attempt without reading it."""


class _Line(TypedDict, total=False):
    change: Change
    use: tuple[Use, str]


class FirstLog(UndoLog):
    """The changes since the start of an attempt. `announce` is called before the first of them."""

    def __init__(self, folder: Path, announce: Callable[[], None]) -> None:
        super().__init__(folder, self._add_change, _COPIED_BYTES)
        self._announce = announce
        self._unwritten: list[_Line] = []
        self._has_begun = False
        self._uses: set[tuple[Use, str]] = set()
        self._seen: set[str] = set()
        self._checked: set[str] = set()
        self._read: set[str] = set()
        self._appended: set[str] = set()
        self._real_folder = functools.lru_cache(os.path.realpath)

    def note_access(self, access: Access, given: str) -> None:
        """Record a look at a path, or a read of it."""
        folder, name = os.path.split(given)
        path = os.path.join(self._real_folder(folder), name)  # noqa: PTH118 - this runs for each read
        mode = paths.mode_of(path)
        if stat.S_ISLNK(mode):
            path = paths.target_of(path)
            mode = paths.mode_of(path)
        if access == "read" and stat.S_ISDIR(mode):
            self.add_use("listed", path)
        elif access == "database":
            self.add_use("loaded", path)
        elif path in self.files:
            if access == "read" and path in self._appended:
                self.add_use("loaded", path)
        elif len(self._seen) < _MOST_PATHS or not mode:
            self._note_before_change(access, path, is_missing=not mode)

    def _note_before_change(self, access: Access, path: str, *, is_missing: bool) -> None:
        self._seen.add(path)
        if access == "read":
            self._read.add(path)
            if is_missing or path in self._checked:
                self.add_use("loaded", path)
        elif is_called_by_user():
            self._checked.add(path)
            if is_missing:
                self.add_use("missed", path)

    def add_use(self, use: Use, path: str) -> None:
        """Record a use. It is not written unless the attempt changes a file."""
        if (use, path) not in self._uses:
            self._uses.add((use, path))
            self._add(_Line(use=(use, path)))

    def _add_change(self, change: Change) -> None:
        if not self._has_begun:
            self._announce()
            self._has_begun = True
        path = change.path
        self._add(_Line(change=change))
        if change.kind == "extended":
            self._appended.add(path)
            if path in self._read:
                self.add_use("loaded", path)
        if path in self._seen or change.kind == "exposed":
            self.add_use("seen", path)

    def _add(self, line: _Line) -> None:
        self._unwritten.append(line)
        if self._has_begun:
            os.write(self._records, "".join(f"{json.dumps(each)}\n" for each in self._unwritten).encode())
            self._unwritten.clear()

    @functools.cached_property
    def _records(self) -> int:
        descriptor = os.open(self.folder / _RECORDS, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        weakref.finalize(self, os.close, descriptor)
        return descriptor


@dataclass(slots=True)
class LostAttempt:
    """The records of a `FirstLog`: the changes to each path, and the paths of each use."""

    folder: Path
    started_ns: int
    changes: dict[str, list[Change]] = field(default_factory=dict)
    uses: dict[Use, set[str]] = field(default_factory=lambda: defaultdict(set))

    def read(self) -> None:
        """Read the records. Raise `OSError` or `ValueError` if they are missing or damaged."""
        for text in (self.folder / _RECORDS).read_text().splitlines():
            line: _Line = json.loads(text)
            if "change" in line:
                change = Change(*line["change"])
                self.changes.setdefault(change.path, []).append(change)
            else:
                use, path = line["use"]
                self.uses[use].add(path)

    def paths_of(self, kind: Kind) -> set[str]:
        """Return the paths that have a change of one kind."""
        return {path for path, changes in self.changes.items() if any(each.kind == kind for each in changes)}

    def forget(self) -> None:
        """Remove the records, because the changes have been undone."""
        with contextlib.suppress(OSError):  # a later attempt then finds nothing left to undo
            (self.folder / _RECORDS).write_text("")
