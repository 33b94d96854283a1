"""The directories that a worker keeps for each owner, and the records by which `prune` frees them.

::

    ROOT/.lakeshore-owners/OWNER/            the root of `run.write` and `run.read`
    LAKESHORE_HOME/owners/OWNER/projects/    a counterpart of each directory that the worker cannot use
    LAKESHORE_HOME/owners/OWNER/jobs/        a `JobRecord` for each job that may have left files there
    LAKESHORE_HOME/owners/OWNER/discarded/   the files of each job that the owner has deleted or rolled back
    LAKESHORE_HOME/owners/OWNER/.lakeshore/  the spare copies of sent files, and the `TreeArea`

The projects are not in the root, because that changes with the directory in which a worker is started.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Final, NamedTuple, Self

from lakeshore import settings
from lakeshore.base import homes, posix
from lakeshore.base.file_version import FileVersion
from lakeshore.outputs.freeing import Freed
from lakeshore.outputs.location import hashed
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.shipping.cluster_sharing import STATE

_IN_HOME: Final = "owners"


def name_of(owner: str, namespace: str) -> str:
    """Return the name of an owner's directories. It is unique even on a disk that ignores case."""
    readable = re.sub(r"[^A-Za-z0-9]", "_", owner)[:32]
    return f"{readable}-{hashed(f'{namespace}/{owner}')[:8]}"


def root_of(root: Path, name: str) -> Path:
    """Return an owner's part of a worker's root."""
    return root / ".lakeshore-owners" / name


class JobRecord(NamedTuple):
    """A job, when its first unfinished attempt began, and the size and time of each path that it wrote.

    `n_waits` is the number of its claims so far, if a worker of 0.5.0 has made it wait in each.
    """

    job: str
    store: str
    started_at: float
    files: dict[str, list[int]]
    n_waits: int = 0


class OwnerFolder:
    """The directory in LAKESHORE_HOME with the projects of one owner."""

    def __init__(self, name: str) -> None:
        self.path = (settings.read().home / _IN_HOME / name).resolve()
        self.projects = self.path / "projects"
        self._jobs = self.path / "jobs"

    @classmethod
    def all(cls) -> list[Self]:
        """Return the directories of all owners."""
        return [cls(path.parent.name) for path in settings.read().home.glob(f"{_IN_HOME}/*/jobs")]

    def counterpart_of(self, folder: str) -> Path:
        """Return the place of a submitter's directory. Its whole path is repeated, so ``../data`` works."""
        path = PurePosixPath(folder) if folder.startswith("/") else PureWindowsPath(folder)
        names = (name.strip("/\\").replace("\0", "") for name in path.parts)
        return self.projects.joinpath(*(name for name in names if name != ".."))

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Create the directory, and keep `free` away from it during the block."""
        import fcntl

        homes.private(_IN_HOME)  # the files may be from a private home
        for folder in self.path, self._jobs:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (self.path / "lock").open("a+") as lock:
            with contextlib.suppress(OSError):  # without locks, `free` deletes nothing
                fcntl.flock(lock, fcntl.LOCK_SH)
            yield

    def record_of(self, job: str) -> JobRecord | None:
        """Return the record of a job."""
        return _read(self._jobs / hashed(job))

    def save(self, record: JobRecord) -> None:
        """Store a record. A full disk must not fail a job that has done its work."""
        with contextlib.suppress(OSError):
            posix.write_atomically(self._jobs / hashed(record.job), json.dumps(record).encode())

    def forget(self, job: str) -> None:
        """Delete the record of a job."""
        (self._jobs / hashed(job)).unlink(missing_ok=True)

    def discarded_of(self, job: str) -> Path:
        """Return the directory that keeps a job's discarded files until the job is pruned."""
        return self.path / "discarded" / hashed(job)

    def free(self, store: str, deleted_among: Callable[[set[str]], set[str]], *, dry_run: bool) -> Freed:
        """Delete the unchanged files of deleted jobs, and the spare copies, unless a job is running here."""
        records = list(filter(None, map(_read, self._jobs.iterdir())))
        deleted = deleted_among({record.job for record in records if record.store == store})
        with (self.path / "lock").open("a+") as lock:
            if not posix.lock_if_free(lock):
                return Freed(0, [])
            spent = {path for record in records if record.job in deleted for path in self._left_by(record)}
            spent -= {
                path for record in records if record.job not in deleted for path in self._left_by(record)
            }
            state = self.path / STATE
            trees = TreeArea(self.path)
            folders = [state / "shelf", *map(self.discarded_of, deleted), *trees.folders_of(deleted)]
            if all(record.job in deleted for record in records):
                folders += [state / "sweeps", trees.path]
            spare = [path for folder in folders for path in folder.rglob("*") if not path.is_dir()]
            sizes = {found.st_ino: found.st_size for found in map(Path.lstat, [*spent, *spare])}
            if not dry_run:
                for path in spent:
                    path.unlink()
                for folder in folders:
                    shutil.rmtree(folder, ignore_errors=True)
                for job in deleted:
                    self.forget(job)
        return Freed(sum(sizes.values()), sorted(str(path.relative_to(self.path)) for path in spent))

    def _left_by(self, record: JobRecord) -> Iterator[Path]:
        """Yield the files that are as a job has left them. A link may lead to any other files."""
        for name, version in record.files.items():
            path = Path(os.path.normpath(name))
            with contextlib.suppress(OSError):
                is_inside = path.is_relative_to(self.projects) and path.resolve() == path
                if is_inside and list(FileVersion.of(path.stat()).portable) == version:
                    yield path


def _read(file: Path) -> JobRecord | None:
    with contextlib.suppress(OSError, ValueError, TypeError):  # it is missing, or still being written
        return JobRecord(*json.loads(file.read_bytes()))
    return None
