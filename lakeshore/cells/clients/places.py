"""The path of a client's file, as the other process finds it."""

from __future__ import annotations

import os
import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from lakeshore.cells.resume.files.paths import version_of
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.tracking.stamps import identity_of


@dataclass(slots=True)
class _Job:
    """The directory in which the running job has started, or None in a kernel."""

    folder: Path | None = None


job = _Job()


class SentPath(NamedTuple):
    """A path in a pickle. Within the notebook's directory it is relative, since a job may run in a copy."""

    path: str
    is_only_workers: bool


class Place:
    """A file that a client has open.

    Attributes
    ----------
    received : SentPath or None
        What the other process has called it.
    is_lent : bool
        Whether a job has got it. If that job changes a copy, the copy replaces the file.
    """

    def __init__(self, name: str, received: SentPath | None = None) -> None:
        # A string would be translated with the paths in a job's variables.
        self._path = os.fsencode(os.path.abspath(name))  # noqa: PTH100 - without resolving links
        self.received = received
        self.is_lent = received is not None and job.folder is None
        self._is_absolute = Path(name).is_absolute()
        self._identity = identity_of(self.path)
        self._version: object = None

    @property
    def path(self) -> str:
        """Its absolute path in this process."""
        return os.fsdecode(self._path)

    @classmethod
    def of(cls, sent: SentPath, *, may_be_new: bool = False) -> Place:
        """Find a file of the other process. Connecting to a missing one would create an empty database."""
        place = cls(str(_folder() / sent.path), sent)
        place._is_absolute = Path(sent.path).is_absolute()
        if place._identity is None and not may_be_new:
            raise pickle.UnpicklingError(f"its file {sent.path} is missing")
        return place

    def follow(self) -> bool:
        """Move to the file that the path means now, and return whether that is another one."""
        path = self.path
        if job.folder is not None and self.received is not None:
            path = os.path.normpath(job.folder / self.received.path)
        identity = identity_of(path)
        if identity in (None, self._identity):
            return False
        self._path = os.fsencode(path)
        self._identity = identity
        return True

    def has_changed(self) -> bool:
        """Return whether the file has changed since the last call."""
        before = self._version
        self._version = version_of(self.path)
        return self._version != before

    def send(self, pickler: Any) -> SentPath:
        """Return the path for a pickle, or raise `Obstacle` if the other process cannot open this file."""
        is_far = not pickler.table.shares_files
        sent = None if job.folder is None else self.received
        if sent is None:
            self._identity = self._identity or identity_of(self.path)
            if identity_of(self.path) != self._identity:
                raise Obstacle(f"its file {Path(self.path).name} has been replaced or deleted")
            # The job of a call is never in a copy on this machine.
            is_in_place = not is_far and pickler.table.is_for_any_folder
            name = self.path if is_in_place else self._name(is_far=is_far)
            sent = SentPath(name, is_far and job.folder is not None)
        if sent.is_only_workers and pickler.table.reduce_live is None:
            raise Obstacle(f"it has the file {sent.path} open, which is on the worker's machine")
        pickler.files.add(sent.path)
        return sent

    def _name(self, *, is_far: bool) -> str:
        folder = _folder()
        if Path(self.path).is_relative_to(folder) or (is_far and not self._is_absolute):
            return os.path.relpath(self.path, folder)
        return self.path


def _folder() -> Path:
    return job.folder or Path.cwd()
