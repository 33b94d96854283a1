"""Where a job keeps the files that it has replaced, and what an undo removes."""

from __future__ import annotations

import os
import shutil
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base import homes
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.files import paths
from lakeshore.context import run
from lakeshore.shipping.cluster_sharing import STATE

NOTE: Final = "what the interrupted attempt had written to"
"""The start of each note."""


class SetAside(AbstractContextManager["SetAside"]):
    """A directory that only the user deletes. A note names it at the end of the ``with`` block.

    The methods raise `OSError` if the data cannot be kept. It must then stay where it is.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        name = f"{time.strftime('%Y-%m-%d-%H%M%S')}-{time.time_ns() % 10**9}"
        self._folder = backup_root() / "set-aside" / name
        self._places: dict[str, Path] = {}

    def __exit__(self, *exc_info: object) -> None:
        kept = [path for path, place in self._places.items() if paths.version_of(place) is not None]
        if kept:
            self._session.note(f"{NOTE} {paths.shown(kept)} was undone, and is set aside in {self._folder}")

    def place_for(self, path: str) -> Path:
        """Return an unused path for the data of a file."""
        place = self._folder / paths.relative(path).lstrip(os.sep)
        while paths.version_of(place) is not None:
            place = place.with_name(f"{place.name}.earlier")
        for folder in (self._folder.parent, self._folder):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        place.parent.mkdir(parents=True, exist_ok=True)
        self._places[path] = place
        return place

    def copy(self, path: str, start: int = 0) -> None:
        """Keep the bytes of a file from a position on, if there are any."""
        if paths.size_of(path) > start and not Path(path).is_symlink():
            with Path(path).open("rb") as source, self.place_for(path).open("wb") as target:
                source.seek(start)
                shutil.copyfileobj(source, target)

    def truncate(self, path: str, size_bytes: int) -> None:
        """Cut off the end of a file."""
        self.copy(path, size_bytes)
        os.truncate(path, size_bytes)

    def remove(self, path: str) -> None:
        """Remove a file, a link or a directory."""
        shutil.move(path, self.place_for(path))


def backup_root() -> Path:
    """Return the place for copies of the user's files. It is not in the project, where a cell may list it."""
    if settings.allocation() is None:
        return settings.read().home
    return run.root / STATE  # the next attempt may run on another node


def backup_folder_of(job: str) -> Path:
    """Return the directory of the running job."""
    is_in_home = settings.allocation() is None
    return (homes.private("backups") if is_in_home else backup_root() / "backups") / job


def discard(job: str) -> None:
    """Delete the backups of the running job."""
    if job:
        shutil.rmtree(backup_folder_of(job), ignore_errors=True)
