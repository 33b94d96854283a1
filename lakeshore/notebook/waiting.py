"""What the magics say and do before and after they wait for jobs."""

from __future__ import annotations

import contextlib

from lakeshore.notebook import job_refs
from lakeshore.operations.saving import saving_of
from lakeshore.planes.contract import Plane


def last_save(plane: Plane, id: object) -> str:
    """Return when an unfinished cell's job was last saved, such as "saved 2 min ago", or else ""."""
    row = None
    if isinstance(id, str):
        with contextlib.suppress(ValueError):  # the user has assigned another text to `_lakeshore`
            row = plane.get(id)
    return "" if row is None else saving_of(plane, row).text(row)


def after_waiting(plane: Plane, ids: list[str]) -> None:
    """Bring back the files of finished jobs, and warn if their results have nearly filled the disk."""
    from lakeshore.notebook.space import warn_if_low

    job_refs.bring_back_files(plane, ids)
    warn_if_low(plane, has_grown=True)
