"""The variables of a job that was killed before it could store them: those of its latest snapshot."""

from __future__ import annotations

from typing import Final

from lakeshore import settings
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import size
from lakeshore.cell_jobs.client.apply_result import Result
from lakeshore.cell_jobs.held.download import free_memory
from lakeshore.cell_jobs.held.variables import Link
from lakeshore.cells.resume import inspection
from lakeshore.errors import LakeshoreError
from lakeshore.planes.contract import JobRow

_UNCHANGED: Final = "the job stored no variables, so the notebook's variables are unchanged"


def last_snapshot(link: Link, row: JobRow, notes: list[str]) -> Result | None:
    """Return the snapshot that the notebook should apply, or None. Add a note that says which."""
    id = row["id"]
    # A larger snapshot is only loaded if the user asks for it.
    most_bytes = free_memory() if link.is_local else settings.large_variable_bytes()
    try:
        head = inspection.latest(link.plane, id)
        if head is not None and head.size_bytes > most_bytes:
            notes.append(
                f"{_UNCHANGED}. To get those of its {head.describe(row)}, which has "
                f"{size(head.size_bytes)}, run %lakeshore load {shorten_ids(id)}"
            )
            return None
        found = None if head is None else inspection.download(link.plane, id)
    except LakeshoreError as error:  # it must not hide the job's own error
        notes.append(f"{_UNCHANGED}. Its snapshot could not be read: {error}")
        return None
    if found is None:
        notes.append(_UNCHANGED)
        return None
    head, parcel = found
    notes.append(f"the job stored no final variables, so the notebook has those of its {head.describe(row)}")
    return Result(head.ending, lambda: parcel, head.state)
