"""Find the variables that still refer to an object after a job's version has replaced it."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.cell_jobs.held.placeholder import Placeholder
from lakeshore.cells.ending import variables_in
from lakeshore.cells.reachable import parts_of
from lakeshore.notebook.notes import listed

REPLACED: Final = "was replaced by the object loaded from the job"


def old_holders(
    objects: list[Any], namespace: dict[str, Any], why: str = "could not be updated in place"
) -> list[str]:
    """Return a note that names the variables that still refer to one of these replaced objects, if any."""
    if not objects:
        return []
    wanted = set(map(id, objects))
    names = []
    for name, value in variables_in(namespace).items():
        is_history = name.startswith("_") or name in ("In", "Out")
        if is_history or type(value) is Placeholder:
            continue
        if any(id(obj) in wanted for obj in parts_of([value], namespace)):
            names.append(name)
    if not names:
        return []
    verb = "holds" if len(names) == 1 else "hold"
    return [f"{listed(names)} still {verb} the old object, which {why}"]
