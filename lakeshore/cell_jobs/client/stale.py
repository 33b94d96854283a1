"""The note for objects that a cell has changed, but that could not be updated in the notebook."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from typing import Any, Final

from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.capture import path_to
from lakeshore.notebook.notes import listed

_MOST_PARTS: Final = 4
"""With more outdated objects than this, the note names whole variables."""


def stale_note(numbers: Collection[int], variables: Mapping[str, Any], table: Table) -> str:
    """Return a note that names the outdated parts of the variables, since their other parts are current."""
    holders = {name: variables[name] for name in names_holding(numbers, variables, table)}
    parts = []
    if len(numbers) <= _MOST_PARTS:
        parts = [_shortest_path(table.objects[number], holders) for number in numbers]
    if parts and all(parts):
        return (
            f"the cell's changes to {listed(parts)} could not be applied in the notebook. "
            "Its other changes were applied"
        )
    subject = listed(holders) or "an object"
    return f"some or all of the cell's changes to {subject} could not be applied in the notebook"


def _shortest_path(obj: object, variables: Mapping[str, Any]) -> str:
    """Return an expression for an object within one of the variables, or "" if none is found."""
    paths = []
    for name, value in variables.items():
        with contextlib.suppress(Exception):  # the search reads attributes of the user's objects
            path = path_to(value, obj)
            if path is not None:
                paths.append(name + path)
    return min(paths, key=len, default="")
