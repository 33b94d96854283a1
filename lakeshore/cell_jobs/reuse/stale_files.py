"""Find the files that are no longer as a job has recorded them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lakeshore.planes.place import working_folder
from lakeshore.tracking import stamps
from lakeshore.tracking.reads import MOST_FILES, TOO_MANY
from lakeshore.tracking.stamps import FileUse, Stamp

_MOST_NAMED: Final = 20
"""A message cannot name more, and each further check may hash a large file."""


def stale_files(uses: Mapping[str, FileUse], files: LocalFiles, *, is_finished: bool) -> list[str]:
    """Return the names of the files that differ from a job's uses of them."""
    names = []
    for path, use in uses.items():
        if not is_finished and _is_own_change(path, uses):
            continue
        if path == TOO_MANY:
            names.append(f"perhaps files beyond the first {MOST_FILES:,}")
        elif files.has_changed(path, use):
            names.append(files.name_of(path))
        if len(names) == _MOST_NAMED:
            break
    return names


def _is_own_change(path: str, uses: Mapping[str, FileUse]) -> bool:
    """Return whether a running job accounts for any change to a path."""
    use = uses[path]
    if use.stamp is None or not use.stamp.is_folder:
        return use == FileUse("maybe")  # the cell names a path that was missing, as it names an output
    try:
        names = stamps.names_in(path)
    except OSError:
        return False
    others = [name for name in names if uses.get(str(Path(path, name))) != FileUse("changing")]
    return stamps.stamp_of_names(others) == use.stamp


class LocalFiles:
    """The files of this machine. An instance reads each file once, so it serves only one decision."""

    def __init__(self) -> None:
        self._is_same: dict[tuple[str, Stamp | None], bool] = {}

    def has_changed(self, path: str, use: FileUse) -> bool:
        """Compare a file with a job's use of it."""
        if use.kind in ("exists", "changing"):
            return not os.path.lexists(path)
        if use.kind not in ("read", "maybe", "output"):
            return False
        key = (path, use.stamp)
        if key not in self._is_same:
            self._is_same[key] = _matches(path, use.stamp)
        return not self._is_same[key]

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
