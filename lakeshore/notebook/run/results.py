"""Brings the variables and the surroundings of a job that has ended into the notebook."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
import threading
from collections.abc import Collection, Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells import environment, surroundings
from lakeshore.cells.changes import Watch, names_holding
from lakeshore.cells.ending import Applied, apply, pack_changes, variables_in
from lakeshore.cells.job import BESIDE, apply_settings
from lakeshore.cells.load import inputs_of
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.stored import Stored
from lakeshore.cells.table import ATOMS, Table
from lakeshore.notebook.run.earlier import Earlier, has_same_shape
from lakeshore.notebook.run.inputs import Inputs, drawn_with
from lakeshore.notebook.run.lineage import Lineage

_MOST_SEARCHED: Final = 100_000
"""Objects of one variable that are searched for an old object."""
_MOST_NAMED: Final = 8


def listed(names: Collection[str], form: str = "`{}`") -> str:
    """Return names for a message, the first few of many."""
    shown = ", ".join(form.format(name) for name in list(names)[:_MOST_NAMED])
    return shown if len(names) <= _MOST_NAMED else f"{shown} and {len(names) - _MOST_NAMED} more"


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore interrupts in the block, which would leave the notebook's objects half updated."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)


def old_holders(objects: list[Any], namespace: dict[str, Any]) -> str | None:
    """Return a note on the variables that hold one of these objects, which have been replaced by copies."""
    wanted = {id(obj) for obj in objects if type(obj) not in ATOMS and not isinstance(obj, ModuleType)}
    names = [
        name for name, value in variables_in(namespace).items() if wanted and _holds(name, value, wanted)
    ]
    if not names:
        return None
    verb = "holds" if len(names) == 1 else "hold"
    return f"{listed(names)} still {verb} the old object, which could not be updated in place"


def _holds(name: str, value: object, wanted: set[int]) -> bool:
    if name.startswith("_") or name in ("In", "Out"):
        return False
    seen, todo = set[int](), [value]
    while todo and len(seen) < _MOST_SEARCHED:
        obj = todo.pop()
        if id(obj) in wanted:
            return True
        if (
            id(obj) not in seen
            and type(obj) not in ATOMS
            and not issubclass(type(obj), (ModuleType, type, FunctionType))
        ):
            seen.add(id(obj))
            todo += gc.get_referents(obj)
            if type(obj).__module__ == "numpy":  # a view, whose base the garbage collector does not know
                todo.append(getattr(obj, "base", None))
    return False


def restore_inputs(earlier: Earlier, inputs: Inputs, lineage: Lineage) -> tuple[Table, list[str]]:
    """Give the notebook the variables that an earlier job began with, where they differ from its own.

    Returns
    -------
    table, notes
        The notebook's objects by the numbers of that job, and sentences for the user.
    """
    namespace, table = inputs.table.namespace, inputs.table
    old, new = (cell["identity"]["variables"] for cell in (earlier.cell, inputs.cell))
    differing = [
        name for name in old if ":" not in name and old[name]["content"] != new.get(name, {}).get("content")
    ]
    is_alike = has_same_shape(earlier.cell, inputs.cell)
    if is_alike and not differing:
        return table, []
    related = [name for name in drawn_with(differing, lineage, namespace) if name not in inputs.names]
    related = [name for name in related if id(namespace[name]) not in table.numbers]
    notes: list[str | None] = []
    if not (is_alike and _restore_in_place(earlier, table, differing)):
        replaced = [namespace[name] for name in old if name in namespace]
        table = Table(namespace)
        namespace.update(inputs_of(earlier.envelope, earlier.cell, table))
        notes.append(old_holders(replaced, namespace))
    stored = earlier.cell["identity"]["beside"]
    beside = inputs_of(earlier.envelope, earlier.cell, table, prefix=BESIDE)
    restored = [name for name in related if name in beside and stored[name] == lineage.entries[name].origin]
    namespace.update({name: beside[name] for name in restored})
    if differing:
        cause = "unseeded random values" if set(differing) <= set(earlier.redrawn) else "other values"
        notes.insert(
            0, f"{listed([*differing, *restored])} had {cause} in this kernel; the job's replace them"
        )
    if rest := [name for name in related if name not in restored]:
        notes.append(
            f"{listed(rest)} came from the same random numbers, and no longer match the job's. "
            "Set a seed, or run the cell with --fresh"
        )
    return table, [note for note in notes if note]


def _restore_in_place(earlier: Earlier, table: Table, differing: list[str]) -> bool:
    """Update the objects of a table to those that the job began with; False where some cannot be."""
    theirs = Table({})
    theirs.namespace.update(inputs_of(earlier.envelope, earlier.cell, theirs))
    changes = Watch(table, portable=True).changes(theirs)
    if changes.replaced or changes.lost or not theirs.namespace.keys() >= set(differing):
        return False
    same = {
        n: value for n, value in theirs.namespace.items() if n not in differing or id(value) in theirs.numbers
    }
    ending, parcel = pack_changes(theirs, same, changes, {})
    n_objects = len(table.objects)
    data = b"".join(parcel.parts)
    applied = apply(ending, Parcel.read(parcel.listed(), data), table, table.namespace)
    table.truncate(n_objects)
    return not (applied.stale or applied.missing)


def take(shell: Any, stored: Stored, table: Table, imports: list[str]) -> tuple[Applied, list[str]]:
    """Apply all that a job has left to the notebook; return what was done, and sentences for the user."""
    ending, namespace = stored.ending, table.namespace
    assert ending is not None
    environment.apply(ending["environment"])
    sys.path[:0] = [entry for entry in ending.get("prepended", ()) if entry not in sys.path]
    sys.path += [entry for entry in ending.get("appended", ()) if entry not in sys.path]
    if ending.get("folder"):
        with contextlib.suppress(OSError):  # it has been removed since
            os.chdir(ending["folder"])
    surroundings.import_all([name for name in imports if name in ending["imported"]])
    had = set(namespace)
    applied = apply(ending, stored.parcel(), table, namespace)
    notes = [*ending["notes"], *apply_settings(shell, applied.more)]
    for why in dict.fromkeys(applied.missing.values()):
        names = [name for name, reason in applied.missing.items() if reason == why]
        old = [name for name in names if name in had]
        deleted = f". The old value of {listed(old)} was deleted" if old else ""
        notes.append(f"{listed(names)} did not come back: {why}{deleted}")
    if applied.stale:
        stale = names_holding(applied.stale, _numbered(namespace, table), table)
        notes.append(f"the cell's changes to {listed(stale) or 'an object'} could not be brought back")
    if note := old_holders([table.objects[n] for n in ending["replaced"]], namespace):
        notes.append(note)
    return applied, notes


def _numbered(namespace: dict[str, Any], table: Table) -> dict[str, Any]:
    variables = variables_in(namespace).items()
    return {name: value for name, value in variables if id(value) in table.numbers or type(value) is tuple}
