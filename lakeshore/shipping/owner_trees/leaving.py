"""Apply the changes of a job that has ended to the files with which later jobs start."""

from __future__ import annotations

import contextlib
import copy
import os
import re
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.outputs import rows
from lakeshore.shipping.own_folders.appends import Appends
from lakeshore.shipping.own_folders.layout import Change
from lakeshore.shipping.own_folders.publishing import is_vacant
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.shipping.returned import free_name, noting_problem, state_of

_COMPLETE_ROWS: Final = re.compile(rb".*\n\x00?", re.DOTALL)
"""In UTF-16, a zero byte may complete the line break."""


class Leaving:
    """Applies one attempt to `target`, which is the owner's projects or the tree of the job's parent.

    Attributes
    ----------
    problems : dict
        The reason for each name that failed.
    contested : list of str
        The files that another job has written meanwhile.
    merged : set of str
        The files whose version in `target` has the job's rows.
    """

    def __init__(self, tree: OwnerTree, target: Path) -> None:
        self.problems: dict[str, str] = {}
        self.contested: list[str] = []
        self.merged: set[str] = set()
        self._tree = tree
        self._job = tree.job
        self._target = target
        in_target = copy.copy(tree.job)
        in_target.project = target
        self._appends = Appends(in_target)

    def run(self, discarded: Path) -> None:
        """Apply all changes. `discarded` gets the shared directories that the job has removed."""
        changes = self._job.record.changes
        for name in sorted(self._job.left.keys() - changes.keys(), reverse=True):
            with noting_problem(self.problems, name):
                self._take_back(name)
        moved = self._move_large(discarded)
        for name in sorted(changes, reverse=True):  # files come before their directory
            with noting_problem(self.problems, name):
                self._make_room(name, changes[name])
        for name in sorted(changes.keys() - moved):
            with noting_problem(self.problems, name):
                self._apply(name, changes[name])

    def merge_so_far(self, name: str) -> None:
        """Merge the complete rows that a running job has appended to a file. The rest follows at its end."""
        own = self._job.own / name
        if self._can_merge(name, own):
            complete = _COMPLETE_ROWS.match(self._added(name, own))
            self._merge(name, own, b"" if complete is None else complete[0])
            (self._target / name).touch()  # it must count as newer than any copy of these rows
            self._job.left[name] = state_of(self._target / name)

    def _is_as_job_knows_it(self, name: str, change: Change) -> bool:
        state = state_of(self._target / name)
        return is_vacant(state) or state in (change.before, change.after, self._job.left.get(name))

    def _take_back(self, name: str) -> None:
        """Undo the change of an earlier attempt, which this one has undone in its tree."""
        path = self._target / name
        entry = self._tree.entries.get(name)
        is_intact = state_of(path) == self._job.left.pop(name)
        if is_intact and entry is None:
            path.unlink(missing_ok=True)
        elif self._appends.has_merged(name):
            self._appends.merge(name, b"", is_new=entry is None)
        elif is_intact and entry is not None and entry.is_file:
            copying.put(Path(self._tree.baseline.source_of(entry)), path, may_link=True)

    def _move_large(self, discarded: Path) -> set[str]:
        """Follow the job's renaming or removal of links to shared directories. Return their new names."""
        changes = self._job.record.changes
        new_names = {change.after: name for name, change in changes.items() if change.kind == "written"}
        moved = set()
        for name, change in changes.items():
            entry = self._tree.entries.get(name)
            real = self._target / name
            if entry is None or entry.kind != "large" or entry.source != str(real):
                continue
            new_name = new_names.get(self._tree.move.to_submitter(change.before))
            place = discarded / name if new_name is None else self._target / new_name
            with noting_problem(self.problems, name), contextlib.suppress(FileNotFoundError):
                place.parent.mkdir(parents=True, exist_ok=True)
                real.rename(free_name(place) if os.path.lexists(place) else place)
                moved.add(new_name or "")
        return moved

    def _make_room(self, name: str, change: Change) -> None:
        path = self._target / name
        if path.is_dir() and not path.is_symlink():
            if change.kind != "folder":
                with contextlib.suppress(OSError):  # it has the files of others
                    path.rmdir()
        elif change.kind in ("removed", "folder") and self._is_as_job_knows_it(name, change):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                path.unlink()

    def _apply(self, name: str, change: Change) -> None:
        path = self._target / name
        own = self._job.kept / name
        if change.kind == "folder":
            path.mkdir(parents=True, exist_ok=True)
        elif change.kind == "removed":
            return
        elif change.kind == "appended" and "share" in self._appends.uses_of(name):
            if path.resolve() != (self._job.project / name).resolve():
                copying.put(self._job.project / name, path)
            self.merged.add(name)
        elif change.kind == "appended" and self._can_merge(name, own):
            self._merge(name, own, self._added(name, own))
        else:
            self._replace(name, change)

    def _can_merge(self, name: str, own: Path) -> bool:
        """Return False if the job's version may have an edit that the target's lacks."""
        if rows.has_suffix(name, rows.LOGS) and name not in self._job.inputs:
            return True  # any difference is a later change, such as that of a resumed job that took rows back
        path = self._target / name
        first_bytes = self._tree.first_size(name)
        return not path.exists() or rows.have_same_start(own, path, first_bytes)

    def _added(self, name: str, own: Path) -> bytes:
        with own.open("rb") as file:
            file.seek(self._tree.first_size(name))
            return file.read()

    def _merge(self, name: str, own: Path, added: bytes) -> None:
        path = self._target / name
        first_bytes = self._tree.first_size(name)
        if not path.exists():  # the copy of a sent file is gone
            path.unlink(missing_ok=True)
            self._appends.merge(name, b"", is_new=False)
            copying.put(own, path)
            os.truncate(path, first_bytes)
        self._appends.merge(name, added, is_new=first_bytes == 0)
        self._job.left[name] = state_of(path)
        self.merged.add(name)

    def _replace(self, name: str, change: Change) -> None:
        path = self._target / name
        own = self._job.kept / name
        if not self._is_as_job_knows_it(name, change):
            is_older = own.lstat().st_mtime_ns < path.lstat().st_mtime_ns
            if is_older and self._job.record.state != "succeeded":
                return
            self.contested.append(name)
        copying.put(own, path, may_link=True)
        self._job.left[name] = state_of(path)
