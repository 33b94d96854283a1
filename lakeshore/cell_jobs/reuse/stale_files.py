"""Decide whether the files that a job used are still as it recorded them. The package states the rules."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from lakeshore.planes.place import working_folder
from lakeshore.tracking import stamps
from lakeshore.tracking.places import Listing, Places, walk
from lakeshore.tracking.reads import MOST_FILES, TOO_MANY
from lakeshore.tracking.stamps import FileUse, Stamp

Finding = Literal["same", "differs", "gone", "unknown"]
"""How a file compares with a job's use of it. ``gone`` is for one that only had to exist, or is an output."""
_POSSIBLE: Final = ("maybe", "pattern", "tree")
_TREE_SECONDS: Final = 30.0


@dataclass(slots=True)
class Differences:
    """How the inputs of an earlier job differ from the present ones, in the words of a message.

    Attributes
    ----------
    changed : list of str
        Inputs that have certainly changed.
    unsure : list of str
        Inputs that differ, but perhaps without affecting the result.
    unverified : list of str
        Inputs that cannot be checked.
    overwritten : dict
        The job's output files that differ now, by path. Each has its entry of `unsure`.
    """

    changed: list[str] = field(default_factory=list)
    unsure: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    overwritten: dict[str, str] = field(default_factory=dict, compare=False)

    def add(self, other: Differences) -> None:
        """Include further differences, without naming an input twice."""
        self.changed += [name for name in other.changed if name not in self.changed]
        self.unsure += other.unsure
        self.unverified += other.unverified
        self.overwritten |= other.overwritten


class Files:
    """What this process can find out about the files on a job's machine. By default, that is nothing."""

    is_here = False

    def expect(self, uses: Mapping[str, FileUse]) -> None:
        """Announce all of a job's uses, before any of them is checked."""

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file with a job's use of it."""
        return "unknown"

    def name_of(self, path: str) -> str:
        """Return a path as a message shows it."""
        return path


def stale_files(uses: Mapping[str, FileUse], files: Files, *, is_finished: bool) -> Differences:
    """Compare a job's uses of files with their present state."""
    found = Differences()
    files.expect(uses)
    for path, use in uses.items():
        if path == TOO_MANY:
            found.unverified.append(f"files beyond the first {MOST_FILES:,}")
        elif use.kind == "unverified":
            found.unverified.append(path)
        elif use.kind == "ambiguous":
            found.unsure.append(f"{files.name_of(path)} (changed while that job ran)")
        elif use.kind != "unused":
            _judge(path, use, files, found, is_finished=is_finished)
        if found.changed and files.is_here:  # one is enough, and each further check may hash a large file
            break
    return found


def _judge(path: str, use: FileUse, files: Files, found: Differences, *, is_finished: bool) -> None:
    finding = files.check(path, use)
    if finding == "same":
        return
    name = files.name_of(path)
    is_listing = use.kind == "read" and use.stamp is not None and use.stamp.is_folder
    if finding == "unknown":
        # Any string may look like the name of a missing file, and a running job's outputs are its own.
        if use != FileUse("maybe") and use.kind != "changing":
            found.unverified.append(name if files.is_here else f"{name} on another machine")
    elif use.kind in _POSSIBLE:
        found.unsure.append(f"{name} (which that job may have read)")
    elif use.kind == "changing" or (use.kind == "output" and finding == "differs"):
        found.overwritten[path] = f"{name} (written by that job)"
        found.unsure.append(found.overwritten[path])
    elif is_listing and not is_finished:  # the job may have added files to the directory itself
        found.unsure.append(name)
    else:
        found.changed.append(name)


class LocalFiles(Files):
    """The files of this machine. An instance reads each file once, so it serves only one decision."""

    is_here = True

    def __init__(self) -> None:
        self._is_same: dict[tuple[str, Stamp | None], bool] = {}
        self._uses: Mapping[str, FileUse] = {}

    def expect(self, uses: Mapping[str, FileUse]) -> None:
        """Announce all of a job's uses, before any of them is checked."""
        self._uses = uses

    def check(self, path: str, use: FileUse) -> Finding:
        """Compare a file with a job's use of it."""
        if use.kind == "tree":
            return self._check_tree(path.rstrip(os.sep), *use.period)
        if use.kind == "pattern":
            return "same" if stamps.stamp_of_names(stamps.matches_of(path)) == use.stamp else "differs"
        if use.kind not in ("read", "maybe") and not os.path.lexists(path):
            return "gone"
        if use.kind in ("exists", "changing"):
            return "same"
        key = (path, use.stamp)
        if key not in self._is_same:
            self._is_same[key] = _matches(path, use.stamp)
        return "same" if self._is_same[key] else "differs"

    def _check_tree(self, root: str, started_ns: int, ended_ns: int) -> Finding:
        """Look for a change below a directory since a job started, other than those that it recorded."""
        changed: list[str] = []

        def enter(folder: str, listing: Listing) -> bool:
            if not changed and any(self._are_newer(folder, listing, started_ns, ended_ns)):
                changed.append(folder)
            return not changed

        skipped = walk([root], Places(root), enter, seconds=_TREE_SECONDS)
        if changed or not Path(root).is_dir():
            return "differs"
        return "unknown" if skipped else "same"

    def _are_newer(self, folder: str, listing: Listing, started_ns: int, ended_ns: int) -> Iterator[bool]:
        yield Path(folder).stat().st_mtime_ns > ended_ns  # an entry was added or removed
        for name in listing.files:
            path = f"{folder}{os.sep}{name}"
            # Unlike the modification time, this one cannot be set back, for example by `cp -p`.
            yield path not in self._uses and Path(path).stat().st_ctime_ns > started_ns

    def name_of(self, path: str) -> str:
        """Return a path relative to the working directory, if it is inside that directory."""
        folder = working_folder()
        if folder is not None and Path(folder) in Path(path).parents:
            return str(Path(path).relative_to(folder))
        return path


def _matches(path: str, before: Stamp | None) -> bool:
    """Return whether a file has its stamp. Rewriting the same content is no change."""
    if before is None:
        return stamps.time_stamp_of(path) is None
    if before.digest is None:
        return stamps.time_stamp_of(path) == before
    return stamps.has_digest_of(path, before)
