"""Undo the attempts that ended before the first snapshot, unless the cell resumes from its own files.

It is all or nothing. A cell that skipped the work in its checkpoint would not write that work's lines again.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import stat
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, TypedDict

from lakeshore.base.processes import tree
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.paths import CLOCK_NS, entries_under, is_folder, shown, version_of
from lakeshore.cells.resume.files.remains import is_called_by_user
from lakeshore.cells.resume.files.rollback import put_back, version_before
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.files.undo_log import (
    ANY_SIZE,
    MOST_FILES,
    STAMPS,
    WRITING,
    Change,
    Kind,
    UndoLog,
    is_as_left,
    read_limit,
    read_number,
)
from lakeshore.tracking.accesses import Access

_LONG_NS: Final = 60 * 10**9
"""After this much work, any file that the cell has used before changing it counts as its checkpoint."""
_RECORDS: Final = "records"
_COPIED_BYTES: Final = 32 * 1024 * 1024
_MOST_PATHS: Final = 20_000
Use = Literal["missed", "loaded", "listed", "seen", "ignored"]
"""How a cell has used a path, in a way that may depend on what an earlier attempt left there.

``missed`` is the user's check for a path that does not exist. ``loaded`` is a read of a file that is missing,
that the user has checked for, or that the cell appends to. ``seen`` is any other use before a change.
``ignored`` means that the cell has appended to a file of an earlier attempt without reading it."""


class Restart:
    """The lost attempts of a job without a snapshot, from the first to the last.

    Attributes
    ----------
    undecided : set of str
        The files that the cell has checked for and appended to. It either resumes from them or only decides
        whether to write a header, and this attempt shows which.
    notes : list of str
        What the user must know.
    """

    def __init__(self, attempts: list[LostAttempt], aside: SetAside, *, shares_files: bool = False) -> None:
        self._shares_files = shares_files
        self.undecided: set[str] = set()
        self.notes: list[str] = []
        self._attempts = attempts
        self._aside = aside
        self._undone: set[str] = set()
        self._markers: set[str] = set()

    def run(self) -> None:
        """Undo the changes, or say why they are kept."""
        why = self._reason_to_keep()
        if why is not None:
            self.notes.append(f"the files of its earlier attempt were kept, because {why}")
            return
        in_use = tree.files_open_in(tree.all_processes())
        for attempt in reversed(self._attempts):
            self._undo(attempt, in_use)
            attempt.forget()
        if self._undone and self._markers:
            self.notes.append(
                f"the cell checks for {shown(self._markers)}, which its earlier attempt has created. If it "
                "skips work for that reason, the files of that work are missing"
            )

    def kept(self) -> set[str]:
        """Return the files that still have changes which the lost attempts have recorded."""
        first = {
            path: changes[0] for each in reversed(self._attempts) for path, changes in each.changes.items()
        }
        return {path for path, change in first.items() if not (_is_as_before(change) or is_folder(path))}

    def leftovers(self) -> set[str]:
        """Return the new directories and links that still exist, which the cell may create again."""
        created = (path for attempt in self._attempts for path in attempt.paths_of("created"))
        return {path for path in created if is_folder(path) or Path(path).is_symlink()}

    def _reason_to_keep(self) -> str | None:
        try:
            for attempt in self._attempts:
                attempt.read()
        except (OSError, ValueError):
            return "this machine has no record of its changes"
        if any(attempt.paths_of("overflow") for attempt in self._attempts):
            return f"it had changed more than {MOST_FILES} files"
        checkpoints = {path for attempt in self._attempts for path in _checkpoints_of(attempt)}
        if not checkpoints and not any(attempt.uses["ignored"] for attempt in self._attempts):
            for attempt in self._attempts:
                self.undecided |= attempt.uses["missed"] & attempt.paths_of("extended")
        found = checkpoints or self.undecided
        return f"the cell may resume from {shown(found)} by itself" if found else None

    def _undo(self, attempt: LostAttempt, in_use: set[str]) -> None:
        folders = set() if self._shares_files else _folders_to_remove(attempt)
        for path, changes in sorted(attempt.changes.items()):  # a directory before its files
            if _is_as_before(changes[0]) or is_folder(path) or not _can_undo(changes):
                continue
            if self._shares_files and not is_as_left(changes):
                continue
            with contextlib.suppress(OSError):  # it is then among the `kept` files
                _undo_file(changes, self._aside, is_in_use=path in in_use)
                self._undone.add(path)
        for path in sorted(folders, reverse=True):
            with contextlib.suppress(OSError):  # it still has something
                Path(path).rmdir()
        self._markers.update(filter(is_folder, attempt.uses["missed"] & attempt.paths_of("created")))


def _folders_to_remove(attempt: LostAttempt) -> set[str]:
    """Return the new directories. An empty one may be a marker, unless the cell checks for one above it."""
    created = set(filter(is_folder, attempt.paths_of("created")))
    return {path for path in created if _entries(path) or _is_within(path, attempt.uses["missed"])}


def _is_within(path: str, folders: set[str]) -> bool:
    return not folders.isdisjoint(map(str, Path(path).parents))


def _checkpoints_of(attempt: LostAttempt) -> Iterator[str]:
    """Yield what an attempt has left in the places where the cell looks for earlier work."""
    uses = attempt.uses
    listed = {entry for folder in uses["listed"] for entry in _entries(folder)}
    in_new_folders = {entry for folder in listed & attempt.paths_of("created") for entry in _entries(folder)}
    sought = (uses["missed"] | listed | in_new_folders) - attempt.paths_of("extended")
    for path in sought | uses["loaded"]:
        if not is_folder(path) and _modified_ns(path) > attempt.started_ns - CLOCK_NS:
            yield path
    is_long = any(_modified_ns(path) > attempt.started_ns + _LONG_NS for path in attempt.changes)
    for path, changes in attempt.changes.items():
        if _is_as_before(changes[0]) or is_folder(path):
            continue
        is_seen = path in uses["seen"] or _is_within(path, uses["missed"])
        if is_seen and (is_long or not _can_undo(changes)):
            yield path
    for folder in uses["missed"]:  # other programs and native libraries leave no record of their files
        if any(entry not in attempt.changes for entry in entries_under(folder)):
            yield folder


def _entries(folder: str) -> list[str]:
    try:
        return list(map(str, Path(folder).iterdir()))
    except OSError:
        return []


def _modified_ns(path: str) -> int:
    version = version_of(path)
    return 0 if version is None else version.modified_ns


def _is_as_before(first: Change) -> bool:
    return version_of(first.path) == (None if first.kind == "created" else version_before(first))


def _can_undo(changes: list[Change]) -> bool:
    """Return whether a changed file is as the job has left it, and its old content is available."""
    first = changes[0]
    replaced = [change for change in changes if change.kind == "replaced"]
    if any(version_of(change.backup) != version_before(change) for change in replaced):
        return False
    now = version_of(first.path)
    if now is None:
        return bool(replaced) or first.kind == "removed folder"
    if now.size_bytes == 0 and (replaced or first.kind == "created"):  # the data was still in a buffer
        return True
    if not replaced and now.size_bytes < first.size_bytes:  # the job has only appended
        return False
    limit = read_limit(first) or 0
    stamp = read_number(Path(first.folder, STAMPS), first.number)
    return stamp in (now.modified_ns, WRITING) and (limit == ANY_SIZE or now.size_bytes <= limit)


def _undo_file(changes: list[Change], aside: SetAside, *, is_in_use: bool) -> None:
    path = changes[0].path
    if changes[0].kind == "created":
        if is_in_use:  # another job is about to write to it
            aside.truncate(path, 0)
        else:
            aside.remove(path)
        return
    for change in reversed(changes):
        if change.kind == "removed folder":
            Path(path).mkdir(parents=True, exist_ok=True)
        elif change.kind == "replaced":
            put_back(change, aside)
        elif change.kind == "extended":
            aside.truncate(path, change.size_bytes)
            os.utime(path, ns=(change.modified_ns, change.modified_ns))


# `FirstLog`: what an attempt changes before its first snapshot, and which files it has looked for. Every cell
# has such a log, so its records go to a local file instead of costing a commit each.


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
