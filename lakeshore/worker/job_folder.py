"""The directory of the notebook that submitted a job, and the note of a job that cannot run there.

The directories from which this account has run cells as jobs, so that a moved project can be recognized.

The records are in LAKESHORE_HOME, because a file in the project would be copied with it.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lakeshore import settings
from lakeshore.base import homes
from lakeshore.base.file_version import modified_at
from lakeshore.base.same_files import UNUSABLE_HOME
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import environment_id, is_this_machine, short_id, working_folder
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.origin import Origin


class Displacement(NamedTuple):
    """The directory that an owner's job is from, and cannot run in.

    Attributes
    ----------
    why : str
        The reason for the job's log. It is empty for a function that never runs in its submitter's directory.
    is_near : bool
        Whether the directory is on this machine.
    """

    folder: str
    why: str
    is_near: bool


def displacement_of(job: Envelope) -> Displacement | None:
    """Return why a job with an owner needs a directory of that owner, or None if its own will do."""
    standby = job.cfg.get("standby")
    if standby is None and _is_notebook(job):  # an earlier release has put its files into the call
        return None
    origin = Origin.of_table(standby) if isinstance(standby, dict) else _origin_in(job.cfg)
    if not origin.folder:
        return Displacement("", "", is_near=True)
    if not has_files_of(origin.machine):
        why = f"the directory {origin.folder} is on another machine"
        return Displacement(origin.folder, why, is_near=False)
    if problem := _problem_of(origin.folder):
        return Displacement(origin.folder, f"the directory {origin.folder} {problem}", is_near=True)
    is_call = isinstance(standby, dict) and standby.get("kind") == "function"
    if is_call and origin.folder != working_folder():
        return Displacement(origin.folder, "", is_near=True)
    return None


def _problem_of(folder: str) -> str | None:
    """Return why this process cannot work in a directory of this machine, or None if it can."""
    if is_gone(folder):
        return "no longer exists, or is hidden from the worker"
    if not (os.access(folder, os.X_OK) and Path(folder).is_dir()):
        return "cannot be entered by the worker's account (permission denied)"
    return None if os.access(folder, os.W_OK) else "is not writable for the worker's account"


def folder_of(cfg: JobConfig) -> str | None:
    """Return the directory of a job's notebook, or None if this process cannot enter it."""
    origin = _origin_in(cfg)
    if not origin.folder or not has_files_of(origin.machine):
        return None
    return origin.folder if os.access(origin.folder, os.X_OK) and os.path.isdir(origin.folder) else None  # noqa: PTH112 - faster


def submitters_folder(cfg: JobConfig) -> str | None:
    """Return the directory from which a member has submitted a call, if it is on this machine."""
    standby = cfg.get("standby")
    origin = Origin.of_table(standby if isinstance(standby, dict) else {})
    return origin.folder if origin.folder and has_files_of(origin.machine) else None


def folder_to_enter(cfg: JobConfig, owner: str | None = None) -> str | None:
    """Return the directory in which a job must run, or None if the worker's own will do.

    If the notebook's directory is gone, the worker's may be the same project under its new name. But if that
    has only other notebooks, the job would read and overwrite their files, so it gets a directory of its own.
    For a job with an owner, see `displacement_of`.
    """
    if "origin" not in cfg:
        return None
    folder = folder_of(cfg)
    if folder is not None or owner is not None:
        return folder
    origin = _origin_in(cfg)
    if not (origin.notebook and origin.folder and has_files_of(origin.machine)):
        return None
    if Path(origin.notebook).exists() or not any(Path().glob("*.ipynb")):
        return None
    substitute = homes.private("displaced") / short_id(origin.folder)
    substitute.mkdir(parents=True, exist_ok=True)
    return str(substitute)


def why_refused(cfg: JobConfig, *, has_started: bool, is_automatic: bool) -> str | None:
    """Return why a cell must not run, if its directory has gone from this machine and account.

    It would read and write the files of another directory, and its snapshot has the old paths.
    """
    origin = _origin_in(cfg)
    has_folder = folder_of(cfg) is not None
    if not origin.folder or (has_folder and not has_started) or not has_files_of(origin.machine):
        return None
    used = next(recorded_folders(origin.folder), None)
    if has_folder:
        is_refused = used is not None and used.is_replaced()
    elif used is not None and used.is_here() and not has_started:
        is_refused = False  # the worker runs in the same project under its new name
    else:
        # Another account or container may never have had the directory.
        is_own = is_this_machine(origin.machine) and cfg["origin"].get("account") == account_id()
        is_refused = (is_automatic or is_own) and is_gone(origin.folder)
    if not is_refused:
        return None
    return (
        f"the cell's directory {origin.folder} was moved or deleted. To continue this job, move the "
        "directory back, and requeue it with --resume. To start again, run the cell in the new directory"
    )


def why_elsewhere(job: Envelope) -> str | None:
    """Return a note if a job cannot run in its notebook's directory."""
    # A whole notebook runs beside its own file, and has its own note.
    if "origin" not in job.cfg or _is_notebook(job):
        return None
    if folder_of(job.cfg) is not None:
        return None
    origin = Origin.of(job)
    if not (origin.folder and origin.machine):
        return None
    if has_files_of(origin.machine):
        problem = "no longer exists" if is_gone(origin.folder) else "cannot be entered"
        return f"the directory {origin.folder} {problem}, so this job runs in {_here()}"
    # A cell of `run` is observed, and says this only if it writes. The tasks of a pool have no source.
    return on_other_machine() if origin.source and not origin.process else None


def on_other_machine() -> str:
    """Return the note of a job whose worker does not have the notebook's files."""
    return (
        "the worker does not have the notebook's directory, so this job reads and writes its files in "
        f"{_here()} on {socket.gethostname()}"
    )


def _is_notebook(job: Envelope) -> bool:
    return str(job.fn.get("where")).endswith(".ipynb")


def _origin_in(cfg: JobConfig) -> Origin:
    table = cfg.get("origin")
    return Origin.of_table(table if isinstance(table, dict) else {})


def _here() -> str:
    return working_folder() or "the worker's directory"


class UsedFolder(NamedTuple):
    """A kernel's working directory. The id of its `environment` changes too if a ``.venv`` moves with it."""

    path: str
    environment: str
    inode: int

    def is_here(self) -> bool:
        """Return whether this seems to be the working directory. A device's number may change at a reboot."""
        if _inode_of(".") != self.inode:
            return False
        return _inode_of(self.path) != self.inode or Path().samefile(self.path)  # else it is on another disk

    def is_replaced(self) -> bool:
        """Return whether another directory has the path, and a kernel has used this one under a new name."""
        if _inode_of(self.path) in (self.inode, None):
            return False
        return any(each.inode == self.inode == _inode_of(each.path) for each in recorded_folders())


def is_gone(path: str) -> bool:
    """Return whether nothing is at a path. A lack of permission does not show that."""
    try:
        Path(path).stat()
    except OSError as error:
        return isinstance(error, (FileNotFoundError, NotADirectoryError))
    return False


def account_id() -> str:
    """Return an id of this process's account on its machine."""
    return short_id(os.path.expanduser("~"))  # noqa: PTH111 - it raises no error


def _inode_of(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return Path(path).stat().st_ino
    return None


def record_folder(path: str) -> None:
    """Record a kernel's directory, if that is possible."""
    with contextlib.suppress(*UNUSABLE_HOME):
        used = UsedFolder(path, environment_id(), Path(path).stat().st_ino)
        file = _records() / f"{short_id(path)}-{used.environment}"
        for folder in file.parent.parent, file.parent:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.write_text(json.dumps(used), "ascii")


def recorded_folders(path: str | None = None) -> Iterator[UsedFolder]:
    """Yield the records of one path or of all, starting with the most recent."""
    files = []
    with contextlib.suppress(*UNUSABLE_HOME):
        files = list(_records().glob("*" if path is None else f"{short_id(path)}-*"))
    for file in sorted(files, key=lambda file: -modified_at(file, 0.0)):
        try:
            used = UsedFolder(*json.loads(file.read_bytes()))
        except (OSError, ValueError, TypeError):  # another kernel is writing it
            continue
        yield used


def _records() -> Path:
    return settings.read().home / "used-folders"
