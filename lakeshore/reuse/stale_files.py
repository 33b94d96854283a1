"""Decide whether the files that a job used are still as it recorded them. The package states the rules."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

from lakeshore.planes.place import working_folder
from lakeshore.tracking.reads import MOST_FILES, TOO_MANY
from lakeshore.tracking.stamps import FileUse, Stamp, stamp_of

Finding = Literal["same", "differs", "gone", "unknown"]
"""How a file compares with a job's use of it. ``gone`` is for one that only had to exist, or is an output."""


@dataclass(slots=True)
class Differences:
    """How the inputs of an earlier job differ from the present ones, in the words of a message.

    Attributes
    ----------
    changed : list of str
        Inputs that have certainly changed.
    unsure : list of str
        Inputs that differ, but perhaps without affecting the result.
    unchecked : bool
        Whether the job read files that cannot be checked from this machine.
    """

    changed: list[str] = field(default_factory=list)
    unsure: list[str] = field(default_factory=list)
    unchecked: bool = False

    def add(self, other: Differences) -> None:
        """Include further differences, without naming an input twice."""
        self.changed += [name for name in other.changed if name not in self.changed]
        self.unsure += other.unsure
        self.unchecked = self.unchecked or other.unchecked


class Files(Protocol):
    """What this process can find out about the files on a job's machine."""

    is_here: bool

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file with a job's use of it."""

    def name_of(self, path: str) -> str:
        """Return a path as a message shows it."""


def stale_files(uses: Mapping[str, FileUse], files: Files, *, is_finished: bool) -> Differences:
    """Compare a job's uses of files with their present state."""
    found = Differences()
    for path, use in uses.items():
        if path == TOO_MANY and files.is_here:
            found.unsure.append(f"files beyond the first {MOST_FILES:,}")
        elif path == TOO_MANY:
            found.unchecked = True
        elif use.kind != "changing":  # the job is writing that file, so it has no state to compare with
            _judge(path, use, files, found, is_finished=is_finished)
        if found.changed and files.is_here:  # one is enough, and each further check may hash a large file
            break
    return found


def _judge(path: str, use: FileUse, files: Files, found: Differences, *, is_finished: bool) -> None:
    finding = files.check(path, use)
    if finding == "same":
        return
    if finding == "unknown":
        if use.kind == "read" and use.stamp is not None:
            found.unchecked = True
        return
    name = files.name_of(path)
    is_listing = use.kind == "read" and use.stamp is not None and use.stamp.is_folder
    if use.kind == "output" and finding == "differs":
        found.unsure.append(f"{name} (written by that job)")
    elif is_listing and not is_finished:  # the job may have added files to the directory itself
        found.unsure.append(name)
    else:
        found.changed.append(name)


class LocalFiles:
    """The files of this machine. An instance reads each file once, so it serves only one decision."""

    is_here = True

    def __init__(self) -> None:
        self._is_same: dict[tuple[str, Stamp | None], bool] = {}

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file with a job's use of it."""
        if use.kind != "read" and not os.path.lexists(path):
            return "gone"
        if use.kind == "exists":
            return "same"
        key = (path, use.stamp)
        if key not in self._is_same:
            self._is_same[key] = _matches(path, use.stamp)
        return "same" if self._is_same[key] else "differs"

    def name_of(self, path: str) -> str:
        """Return a path relative to the working directory, if it is inside that directory."""
        folder = working_folder()
        if folder is not None and Path(folder) in Path(path).parents:
            return str(Path(path).relative_to(folder))
        return path


def _matches(path: str, before: Stamp | None) -> bool:
    """Return whether a file has its stamp. Rewriting the same content is no change."""
    if before is None:
        return stamp_of(path) is None
    if before.digest is None:
        now = stamp_of(path)
        return now is not None and now.has_size_and_time_of(before)
    now = stamp_of(path, hashed_bytes=before.size_bytes)  # a file that has grown need not be read
    return now is not None and now.digest == before.digest


class ForeignFiles:
    """The files of another machine, about which nothing is known."""

    is_here = False

    def check(self, path: str, use: FileUse) -> Finding:
        """Return "unknown"."""
        return "unknown"

    def name_of(self, path: str) -> str:
        """Return the path unchanged."""
        return path
