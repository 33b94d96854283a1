"""The directory of the notebook that submitted a job, and the note of a job that cannot run there."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import working_folder
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.origin import Origin


def folder_of(cfg: Mapping[str, Any]) -> str | None:
    """Return the directory of a job's notebook, or None if this process cannot enter it."""
    table = cfg.get("origin")
    origin = Origin.of_table(table if isinstance(table, dict) else {})
    if not origin.folder or not has_files_of(origin.machine):
        return None
    return origin.folder if os.access(origin.folder, os.X_OK) and Path(origin.folder).is_dir() else None


def why_elsewhere(job: Envelope) -> str | None:
    """Return a note if a job cannot run in its notebook's directory."""
    # A whole notebook runs beside its own file, and has its own note.
    if "origin" not in job.cfg or str(job.fn.get("where")).endswith(".ipynb"):
        return None
    origin = Origin.of(job)
    if not (origin.folder and origin.machine) or folder_of(job.cfg) is not None:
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


def _here() -> str:
    return working_folder() or "the worker's directory"
