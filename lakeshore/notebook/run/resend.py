"""Decide whether a cell runs again because its job on a host lacked a file of the project."""

from __future__ import annotations

import os
import posixpath
import re
from pathlib import Path
from typing import Final

from lakeshore.cells.stored import Stored
from lakeshore.errors import InvocationFailed, TransportError
from lakeshore.notebook.run.inputs import Inputs
from lakeshore.planes.contract import JobRow
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.states import State

_MOST_SECONDS: Final = 60.0
"""After a longer job, the user would rather have its variables so far."""
_UPWARD_PATH: Final = re.compile(r"No such file or directory: '(\.\./[^']+)'")


def lacked_paths(row: JobRow, stored: Stored, inputs: Inputs) -> list[str]:
    """Return the paths that a job has used, and that only this machine has. See `Wanted.add`."""
    if stored.missing or inputs.shipment is None or row["state"] != State.FAILED:
        return stored.missing
    # The host does not know the names outside the project, so such a job fails as it would anywhere.
    match = _UPWARD_PATH.search(InvocationFailed.from_row(row).message)
    if match is None:
        return []
    name = posixpath.normpath(match[1])
    if not os.path.lexists(name) or HiddenFiles(Path.cwd(), excludes_any=True).withholds(name):
        return []
    return [f"{name}/" if Path(name).is_dir() else name]


def is_repeatable(row: JobRow, stored: Stored, inputs: Inputs) -> bool:
    """Return whether a failed job can be replaced by another, as if it had never run."""
    if row["state"] != State.FAILED or stored.written or stored.removed:
        return False
    has_started = stored.hardware is not None
    if has_started and inputs.departure.groups:  # it may have changed variables that only its worker has
        return False
    return (row["finished_at"] or 0.0) - (row["started_at"] or 0.0) < _MOST_SECONDS or not has_started


def error_of(row: JobRow) -> TransportError:
    """Return the error that names what a job has lacked."""
    return TransportError(InvocationFailed.from_row(row).message)
