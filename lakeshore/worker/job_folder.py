"""The directory of the notebook that submitted a job, and the note of a job that cannot run there."""

from __future__ import annotations

import functools
import os
import socket
import time
from pathlib import Path

from lakeshore import settings
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import is_this_machine, short_id, working_folder
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.origin import Origin
from lakeshore.worker import used_folders


def folder_of(cfg: JobConfig) -> str | None:
    """Return the directory of a job's notebook, or None if this process cannot enter it."""
    origin = _origin_in(cfg)
    if not origin.folder or not _is_near(origin):
        return None
    return origin.folder if os.access(origin.folder, os.X_OK) and os.path.isdir(origin.folder) else None  # noqa: PTH112 - faster


def folder_to_enter(cfg: JobConfig) -> str | None:
    """Return the directory in which a job must run, or None if the worker's own will do.

    If the notebook's directory is gone, the worker's may be the same project under its new name. But if that
    has only other notebooks, the job would read and overwrite their files, so it gets a directory of its own.
    """
    folder = folder_of(cfg)
    if folder is not None:
        return folder
    origin = _origin_in(cfg)
    if not (origin.notebook and origin.folder and has_files_of(origin.machine)):
        return None
    if Path(origin.notebook).exists() or not any(Path().glob("*.ipynb")):
        return None
    substitute = settings.read().home / "displaced" / short_id(origin.folder)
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
    if "origin" not in job.cfg or str(job.fn.get("where")).endswith(".ipynb"):
        return None
    if folder_of(job.cfg) is not None:
        return None
    origin = Origin.of(job)
    if not (origin.folder and origin.machine):
        return None
    if has_files_of(origin.machine):
        problem = "cannot be entered" if os.path.lexists(origin.folder) else "no longer exists"
        return f"the directory {origin.folder} {problem}, so this job runs in {_here()}"
    # A cell of `run` is observed, and says this only if it writes. The tasks of a pool have no source.
    return on_other_machine() if origin.source and not origin.process else None


def on_other_machine() -> str:
    """Return the note of a job whose worker does not have the notebook's files."""
    return (
        "the worker does not have the notebook's directory, so this job reads and writes its files in "
        f"{_here()} on {socket.gethostname()}"
    )


def _is_near(origin: Origin) -> bool:
    """Return whether this machine has a job's files. That takes as long to find out as a small job runs."""
    if not origin.source:
        return has_files_of(origin.machine)
    return _is_near_in(origin, int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _is_near_in(origin: Origin, second: int) -> bool:
    return has_files_of(origin.machine)


def _origin_in(cfg: JobConfig) -> Origin:
    table = cfg.get("origin")
    return Origin.of_table(table if isinstance(table, dict) else {})


def _here() -> str:
    return working_folder() or "the worker's directory"
