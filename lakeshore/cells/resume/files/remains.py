"""Notice when a resumed cell uses a file whose changes since the snapshot could not be undone."""

from __future__ import annotations

import contextlib
import os
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import NotRequired, TypedDict

from lakeshore.analysis.bytecode import identifiers
from lakeshore.analysis.modules import is_fixed_path, is_standard_or_ours
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.files.paths import (
    CLOCK_NS,
    Version,
    entries_under,
    is_folder,
    shown,
    size_of,
    version_of,
)
from lakeshore.cells.resume.files.set_aside import SetAside


class StoredRemains(TypedDict):
    """The attributes of `Remains`, for a later attempt."""

    leftovers: list[str]
    first_lines: dict[str, list[str]]
    spoiled: list[str]
    absent: list[str]
    replaced: NotRequired[list[str]]


class Remains:
    """The paths that are not as they were at the snapshot. Each is forgotten once the cell writes it anew.

    Attributes
    ----------
    leftovers : set of str
        What the lost part has created.
    first_lines : dict
        For each leftover that was created by appending and is empty again, the first two lines that it had.
    spoiled : set of str
        The files that have been overwritten or removed, and had no backup.
    absent : set of str
        The temporary files that this machine lacks. Most are caches of libraries.
    replaced : dict
        The files of a call that another job may have replaced, with their present versions. None stands for
        any version, once the call has added to the file.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.leftovers: set[str] = set()
        self.first_lines: dict[str, list[str]] = {}
        self.spoiled: set[str] = set()
        self.absent: set[str] = set()
        self.replaced: dict[str, Version | None] = {}
        self._noticed: set[str] = set()
        self._has_warned = False
        self._started_ns = time.time_ns()

    def __bool__(self) -> bool:
        return bool(self.leftovers or self.spoiled or self.absent or self.replaced)

    def to_stored(self) -> StoredRemains:
        """Return the stored form."""
        return StoredRemains(
            leftovers=list(self.leftovers),
            first_lines=dict(self.first_lines),
            spoiled=list(self.spoiled),
            absent=list(self.absent),
            replaced=list(filter(self._is_replaced, self.replaced)),
        )

    def inherit(self, stored: StoredRemains) -> None:
        """Add what an earlier attempt had not yet met."""
        self.leftovers.update(stored["leftovers"])
        self.first_lines.update(stored["first_lines"])
        self.spoiled.update(stored["spoiled"])
        self.absent.update(stored["absent"])
        self.replaced.update((path, version_of(path)) for path in stored.get("replaced", ()))

    def forget(self, path: str) -> None:
        """Learn that the old content of a file no longer matters."""
        for paths in (self.leftovers, self.spoiled, self.absent):
            paths.discard(path)
        self.replaced.pop(path, None)

    def before_read(self, path: str) -> None:
        """React to a use of a file's content, or of the names in a directory."""
        self._need(path)
        if self._is_replaced(path):
            self._session.start_again(f"it reads {shown([path])}, which was replaced after its snapshot")
        if not is_folder(path):
            if path in self.leftovers:
                self._meet(path)
        elif is_called_by_user():
            inside = [each for each in self.leftovers if os.path.dirname(each) == path]  # noqa: PTH120 - fast
            for each in filter(_has_content, inside):
                self._meet(each)

    def before_look(self, path: str) -> None:
        """React to a check whether a file exists. An empty one is taken for a marker."""
        if version_of(path) is None:
            self._need(path)
        elif path in self.first_lines:
            self._noticed.add(path)
        elif path in self.leftovers and _has_content(path) and is_called_by_user():
            self._meet(path)

    def before_append(self, path: str) -> None:
        """React to the opening of a file for appending."""
        self.absent.discard(path)
        self._need(path)
        self.leftovers.discard(path)
        self.continue_in(path)

    def continue_in(self, path: str) -> None:
        """Learn that the cell adds to a file. A replaced log is worth a new start only if it is read."""
        if self._is_replaced(path):
            self.replaced[path] = None

    def before_removal(self, path: str, *, is_of_folder: bool) -> None:
        """Let the cell remove what is already gone."""
        if (path in self.spoiled or path in self.absent) and version_of(path) is None:
            if is_of_folder:
                Path(path).mkdir(parents=True)
            else:
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                Path(path).touch()
        self.forget(path)

    def may_create(self, path: str) -> bool:
        """Return whether creating a leftover should succeed. Code that expects it to exist gets its error."""
        if path not in self.leftovers:
            return False
        for frame in _callers():
            if not _is_of_library(frame):
                return "FileExistsError" not in identifiers(frame.f_code)
        return True

    def make_room(self, path: str) -> None:
        """Remove a leftover that is in the way of a call which creates it again."""
        if self.may_create(path) and version_of(path) is not None:
            self.leftovers.difference_update(entries_under(path))
            with SetAside(self._session) as aside:
                aside.remove(path)

    def missing_header(self, path: str, data: bytes) -> bytes:
        """Return what the first write to an emptied file lacks, because the cell saw that the file exists."""
        first, second = (line.encode("latin-1") for line in self.first_lines.pop(path))
        if data.startswith(first):
            return b""
        if second and data.startswith(second):
            return first
        if path in self._noticed:
            self._warn_of(path)
        return b""

    def explain(self, started_ns: int) -> None:
        """Name the files that the cell has not written again since this attempt started."""
        versions = {path: version_of(path) for path in self.leftovers if not is_folder(path)}
        stale = [
            path for path, now in versions.items() if now and now.size_bytes and now.modified_ns < started_ns
        ]
        if stale and not self._has_warned:
            self._session.note(
                f"the interrupted attempt has left {shown(stale)}. If the cell has written the same data "
                "under another name, it is there twice"
            )
        if self.spoiled:
            self._session.note(
                f"{shown(self.spoiled)} changed after the cell's snapshot, and could not be restored when it "
                "resumed"
            )

    def _is_replaced(self, path: str) -> bool:
        """Return False for a later version, which a library may have written without an event."""
        return path in self.replaced and self.replaced[path] in (None, version_of(path))

    def _need(self, path: str) -> None:
        if path in self.spoiled or path in self.absent:
            self._session.start_again(
                f"it needs {shown([path])}, which is no longer as it was at the snapshot"
            )

    def _meet(self, path: str) -> None:
        """Set a leftover aside that the user's code would not have found yet, or else warn of it.

        A cell without a snapshot keeps its files, and a library may have written the file again unnoticed.
        """
        version = version_of(path)
        is_stale = version is not None and version.modified_ns < self._started_ns - CLOCK_NS
        is_file = not is_folder(path) and path not in self.first_lines
        if self._session.is_resumed and is_stale and is_file and is_called_by_user():
            with contextlib.suppress(OSError), SetAside(self._session) as aside:
                aside.remove(path)
                self.leftovers.discard(path)
                return
        self._warn_of(path)

    def _warn_of(self, path: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._session.note(
                f"the cell found {shown([path])}, which it had created after its snapshot. An uninterrupted "
                "run would not have found it yet, so the result may differ"
            )


def _has_content(path: str) -> bool:
    if is_folder(path):
        return any(map(size_of, entries_under(path)))
    return size_of(path) > 0


def _callers() -> Iterator[FrameType]:
    """Yield the frames of the running call from the inside, without the standard library and lakeshore."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not is_standard_or_ours(str(frame.f_globals.get("__name__"))):
            yield frame


def _is_of_library(frame: FrameType) -> bool:
    return is_fixed_path(frame.f_code.co_filename)


def is_called_by_user() -> bool:
    """Return whether the user's code is asking. Libraries check many paths before they write them."""
    caller = next(_callers(), None)
    return caller is not None and not _is_of_library(caller)
