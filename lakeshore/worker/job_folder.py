"""The directory of the notebook that submitted a job, and the note of a job that cannot run there."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import NamedTuple

from lakeshore.base import homes
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import is_this_machine, short_id, working_folder
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.origin import Origin
from lakeshore.worker import used_folders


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
    if used_folders.is_gone(folder):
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
    used = next(used_folders.recorded(origin.folder), None)
    if has_folder:
        is_refused = used is not None and used.is_replaced()
    elif used is not None and used.is_here() and not has_started:
        is_refused = False  # the worker runs in the same project under its new name
    else:
        # Another account or container may never have had the directory.
        is_own = is_this_machine(origin.machine) and cfg["origin"].get("account") == used_folders.account_id()
        is_refused = (is_automatic or is_own) and used_folders.is_gone(origin.folder)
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
        problem = "no longer exists" if used_folders.is_gone(origin.folder) else "cannot be entered"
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
