"""Decide whether a cell runs again because its job on a host lacked a file of the project."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cells.stored import Stored
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow
from lakeshore.shipping.outside_lookups import missed_paths
from lakeshore.states import State

_MOST_SECONDS: Final = 60.0
"""After a longer job, the user would rather have its variables so far."""


def lacked_paths(stored: StoredFacts) -> list[str]:
    """Return the paths that a job has used, and that only this machine has. See `Wanted.add`."""
    return sorted({*stored.missing, *missed_paths(Path.cwd(), stored.sought)})


def is_repeatable(row: JobRow, stored: Stored, inputs: Inputs) -> bool:
    """Return whether a finished job can be replaced by another, as if it had never run."""
    if row["state"] == State.CANCELLED or stored.written or stored.removed:
        return False
    has_started = stored.hardware is not None
    if has_started and inputs.job_inputs.groups:  # it may have changed variables that only its worker has
        return False
    return (row["finished_at"] or 0.0) - (row["started_at"] or 0.0) < _MOST_SECONDS or not has_started
