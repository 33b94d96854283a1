"""Find the job that a cell had before its project was renamed or moved.

Such a job is only named. Its variables, its snapshot and its record of files have the old absolute paths.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.operations.ownership import own_jobs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.search import Listing
from lakeshore.states import TERMINAL, State
from lakeshore.worker import used_folders
from lakeshore.worker.used_folders import UsedFolder

_MOST_RECORDS: Final = 200
"""How many of the most recently used directories are candidates for the former place of a project."""
_MOST_FOLDERS: Final = 7
"""A control plane answers eight listings in one request."""


class Moved(NamedTuple):
    """A job of the same code, and the directory from which it was submitted."""

    row: JobRow
    folder: UsedFolder

    @property
    def is_interrupted(self) -> bool:
        """Whether the job has started, and could still go on in its own directory."""
        was_refused = self.row["state"] == State.FAILED and "DirectoryGone" in (self.row["error"] or "")
        return self.row["fence"] > 1 if was_refused else self.row["fence"] > 0 and not self.has_finished

    @property
    def has_finished(self) -> bool:
        """Whether the job is neither queued nor running."""
        return self.row["state"] in TERMINAL


def former_folders() -> list[UsedFolder]:
    """Return the places where the working directory may have been, and record its present place."""
    return _former_folders_of(str(Path.cwd()))


@functools.lru_cache(maxsize=1)
def _former_folders_of(path: str) -> list[UsedFolder]:
    used_folders.record(path)
    others = (each for each in itertools.islice(used_folders.recorded(), _MOST_RECORDS) if each.path != path)
    # A move to another disk changes the inode, so any directory that is gone counts.
    former = [each for each in others if each.is_here() or used_folders.is_gone(each.path)]
    return sorted(former, key=UsedFolder.is_here, reverse=True)[:_MOST_FOLDERS]


def find(plane: Plane, queue: str, tag: str, former_tags: Mapping[UsedFolder, str]) -> Moved | None:
    """Return the cell's last job if that is from a former directory."""
    if not former_tags:
        return None
    wanted = [Listing(queue, 1, tags=(each,), **own_jobs(plane)) for each in (tag, *former_tags.values())]
    own, *others = capabilities(plane).listings(wanted)
    since = own[0]["submitted_at"] if own else 0.0
    found = [
        Moved(row, folder)
        for folder, rows in zip(former_tags, others, strict=True)
        for row in rows
        # Any deleted project may have run the same code to its end.
        if row["submitted_at"] > since and (folder.is_here() or row["state"] != State.SUCCEEDED)
    ]
    return max(found, key=lambda each: each.row["submitted_at"], default=None)
