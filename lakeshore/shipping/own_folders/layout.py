"""Where the files of a project's sweeps are kept, and the records about them.

::

    AREA/placed                     which job has put each file into the project
    AREA/baselines/SWEEP/           the project when the sweep began
    AREA/jobs/JOB/record
    AREA/jobs/JOB/.lakeshore-tree/  the job's view of the file system, while it runs
    AREA/jobs/JOB/kept/             the files that it has written, once it has ended
    AREA/jobs/JOB/originals/        the versions that it has replaced or removed
    AREA/jobs/JOB/merged/           the rows that it has added to the project's files
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shutil
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from lakeshore import settings
from lakeshore.base import copying, posix
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import short_id
from lakeshore.shipping.cluster_sharing import STATE
from lakeshore.shipping.returned import LINK_PREFIX
from lakeshore.tracking.accesses import OWN_TREE


class Change(NamedTuple):
    """What a job has done to a path, and the `state_of` that path before and after."""

    kind: Literal["written", "appended", "removed", "folder"]
    before: str
    after: str


class Placed(NamedTuple):
    """The job that last changed a path of the project, the path's `state_of` since, and how that happened."""

    job: str
    state: str
    way: Literal["created", "replaced", "merged", "shared", "loaded", "restored"]


@dataclass(slots=True)
class Record:
    """The facts about one job.

    Attributes
    ----------
    members : list of str
        All jobs of its sweep, including the reused ones.
    changes : dict
        By name, as of the end of its last attempt.
    sent : dict
        The fields of an `Entry` for each path that was sent with it, and that the baseline lacks.
    undone : dict
        The paths of the baseline that it starts without (None), or with only their first bytes (a size).
    """

    project: str
    sweep: str
    members: list[str]
    state: Literal["new", "running", "stopped", "succeeded"] = "new"
    changes: dict[str, Change] = field(default_factory=dict)
    sent: dict[str, Any] = field(default_factory=dict)
    undone: dict[str, int | None] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


class Area(NamedTuple):
    """The directory for the sweeps of one project."""

    path: Path

    @classmethod
    def of(cls, project: Path, home: Path) -> Area:
        """Return the area in `home`, or else in the project, since hard links cannot leave a disk."""
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        (home / "sweeps").mkdir(mode=0o700, exist_ok=True)
        path = home / "sweeps" / short_id(str(project))
        if not path.exists() and project.stat().st_dev != home.stat().st_dev:
            with contextlib.suppress(OSError):  # such as a read-only disk, or one without links
                _link_into(project, path)
        path = path.resolve()
        path.mkdir(exist_ok=True)
        return cls(path)

    def baseline(self, sweep: str) -> Path:
        """Return the directory of a sweep's baseline."""
        return self.path / "baselines" / sweep

    def job(self, id: str) -> JobFolder | None:
        """Return the directory of a job, or None if the job has not started."""
        fields = read_data(self.path / "jobs" / id / "record")
        if not fields:
            return None
        record = Record(**fields)
        record.changes = {name: Change(*change) for name, change in record.changes.items()}
        return JobFolder(self, id, record)

    def placed(self) -> dict[str, Placed]:
        """Return the ledger."""
        return {name: Placed(*fields) for name, fields in read_data(self.path / "placed").items()}

    @contextlib.contextmanager
    def placing(self) -> Iterator[dict[str, Placed]]:
        """Keep other jobs from changing the project. Yield the ledger, and store it after the block."""
        import fcntl  # Windows has none

        with (self.path / "lock").open("w") as lock:
            posix.try_flock(lock, fcntl.LOCK_EX)
            before = self.placed()
            placed = dict(before)
            try:
                yield placed
            finally:
                if placed != before:
                    write_data(self.path / "placed", placed)
                posix.try_flock(lock, fcntl.LOCK_UN)  # a forked process may have the descriptor too


def _link_into(project: Path, path: Path) -> None:
    inside = project / f"{LINK_PREFIX}sweeps"
    inside.mkdir(mode=0o700, exist_ok=True)
    (inside / ".gitignore").write_text("*\n")
    trial = inside / str(os.getpid())
    trial.symlink_to(".gitignore")
    trial.unlink()
    if not path.is_symlink():
        path.symlink_to(inside)


class JobFolder:
    """The directory of one job. `own` is its counterpart of the `project`."""

    def __init__(self, area: Area, id: str, record: Record) -> None:
        self.area = area
        self.id = id
        self.record = record
        self.project = Path(record.project)
        self.path = area.path / "jobs" / id
        self.tree = self.path / OWN_TREE
        self.own = Path(f"{self.tree}{record.project}")
        self.kept = self.path / "kept"
        self.originals = self.path / "originals"
        self.merged = self.path / "merged"

    def save(self) -> None:
        """Store the record."""
        write_data(self.path / "record", {name: getattr(self.record, name) for name in Record.__slots__})

    @functools.cached_property
    def symbolic(self) -> dict[Path, dict[str, str]]:
        """For each baseline of the project, the sources of the files to which it has only symbolic links."""
        return {each: read_data(each / "symbolic") for each in self.area.path.glob("baselines/*")}

    def release(self, name: str) -> None:
        """Let the baselines keep a file of the project that is about to be changed."""
        for baseline, sources in self.symbolic.items():
            link = baseline / sources.get(name, "")
            if link.is_symlink() and link.exists():
                copying.put(link.resolve(), link)

    def others(self) -> list[JobFolder]:
        """Return the other jobs of the sweep that have started."""
        return list(filter(None, (self.area.job(id) for id in self.record.members if id != self.id)))


def read_data(file: Path) -> dict[str, Any]:
    """Return what `write_data` has stored, which is nothing if the file is missing or damaged."""
    with contextlib.suppress(OSError, zlib.error):
        return dict(json.loads(zlib.decompress(file.read_bytes())))
    return {}


def write_data(file: Path, data: dict[str, Any]) -> None:
    """Replace a file of records. It is compressed, since it may list a data set."""
    file.parent.mkdir(parents=True, exist_ok=True)
    posix.write_atomically(file, zlib.compress(json.dumps(data).encode(), level=1), suffix=f".{os.getpid()}")


def discard(folder: Path) -> None:
    """Delete a directory, so that it is never seen half deleted."""
    with contextlib.suppress(OSError):  # there is none
        shutil.rmtree(folder.rename(f"{folder}.{time.time_ns()}"), ignore_errors=True)


def _folders_in(home: Path) -> list[Path]:
    """Return the directories that are named after a job or a sweep, including the backups of snapshots."""
    patterns = ("sweeps/*/jobs/*", "sweeps/*/baselines/*", "backups/*")
    return [folder for pattern in patterns for folder in home.glob(pattern)]


@contextlib.contextmanager
def pruning(plane: Plane) -> Iterator[None]:
    """Delete this machine's files of the jobs that the block deletes. Other stores may have some too."""
    home = settings.read().home
    found = _folders_in(home) + _folders_in(home / "agent" / "work" / STATE)
    folders = [each for each in found if not each.suffix and _is_used(each, plane)]
    yield
    for folder in folders:
        if not _is_used(folder, plane):
            discard(folder)


def _is_used(folder: Path, plane: Plane) -> bool:
    return any(map(plane.get, read_data(folder / "members") or [folder.name]))
