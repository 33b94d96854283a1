"""`%%lakeshore run --background`: show the live panel of a cell's jobs instead of waiting for them."""

from __future__ import annotations

from types import FunctionType, ModuleType
from typing import Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cells.ending import variables_in
from lakeshore.notebook import detached_workers
from lakeshore.notebook.tables import say
from lakeshore.operations.summary import name_of
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL

_UNCHANGING: Final = (*ATOMS, ModuleType, FunctionType, type)


def changeable(code: Code, inputs: Inputs) -> set[str]:
    """Return the variables that a cell assigns or deletes, and the data that it gets and may change."""
    table = inputs.table
    names = set(inputs.names)
    for name, value in variables_in(table.namespace).items():
        if issubclass(type(value), _UNCHANGING):
            names.discard(name)
        elif id(value) in table.numbers and not name.startswith("_"):  # an alias, or a part of an input
            names.add(name)
    return names | code.own | code.deletes


def show(plane: Plane, queue: str, ids: list[str], notes: list[str], *, notifies: bool) -> None:
    """Start a worker if the jobs need one, and show the notes and the live panel."""
    # Imported lazily, since a cell in the foreground needs no panel.
    from lakeshore.notebook.panels.live_panel import show_jobs
    from lakeshore.notebook.panels.surface import shows_notices

    rows = filter(None, map(plane.get, ids))
    is_unfinished = any(row["state"] not in TERMINAL for row in rows)
    if is_unfinished:
        detached_workers.ensure(plane, queue)
    say(notes)
    if len(ids) == 1:
        say([f"to get the job's variables, run %lakeshore load {ids[0]}"])
    name = name_of(plane, ids[0]) or ""
    show_jobs(plane, ids, name=name, notify=name if notifies and is_unfinished and shows_notices() else None)
