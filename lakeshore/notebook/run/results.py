"""Apply the variables and settings of a finished job to the notebook."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
import threading
from collections.abc import Collection, Iterator
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells import environment, surroundings
from lakeshore.cells.changes import Watch, names_holding
from lakeshore.cells.ending import Applied, apply, pack_changes, variables_in
from lakeshore.cells.job import BESIDE, apply_settings
from lakeshore.cells.load import inputs_of, is_input
from lakeshore.cells.parcel import PROGRESS_BAR, Parcel
from lakeshore.cells.stored import Stored
from lakeshore.cells.table import ATOMS, MISSING, Table, without_collections
from lakeshore.notebook.run.earlier import Earlier
from lakeshore.notebook.run.inputs import Inputs, drawn_with
from lakeshore.notebook.run.lineage import Lineage
from lakeshore.notebook.run.status import Remark

_MOST_SEARCHED: Final = 100_000
"""The maximum number of objects per variable that are searched for a replaced object."""
_MOST_NAMED: Final = 8


def listed(names: Collection[str], form: str = "`{}`") -> str:
    """Format names for a message, abbreviating a long list."""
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


def old_holders(
    objects: list[Any], namespace: dict[str, Any], why: str = "could not be updated in place"
) -> str | None:
    """Return a note that names the variables that still refer to one of these replaced objects, or None."""
    wanted = set(map(id, objects))
    names = [
        name for name, value in variables_in(namespace).items() if wanted and _holds(name, value, wanted)
    ]
    if not names:
        return None
    verb = "holds" if len(names) == 1 else "hold"
    return f"{listed(names)} still {verb} the old object, which {why}"


def _holds(name: str, value: object, wanted: set[int]) -> bool:
    is_history = name.startswith("_") or name in ("In", "Out")
    return not is_history and any(id(obj) in wanted for obj in _parts([value]))


def _parts(values: list[Any]) -> Iterator[Any]:
    """Yield values and the objects in them, but no code and no modules."""
    seen, todo = set[int](), list(values)
    while todo and len(seen) < _MOST_SEARCHED:
        obj = todo.pop()
        kind = type(obj)
        if (
            id(obj) not in seen
            and kind not in ATOMS
            and not issubclass(kind, (ModuleType, type, FunctionType))
        ):
            seen.add(id(obj))
            yield obj
            todo += gc.get_referents(obj)
            if kind.__module__ == "numpy":  # a view, whose base the garbage collector does not know
                todo.append(getattr(obj, "base", None))


def _displaced_variables(applied: Applied, table: Table, changed: list[Any]) -> list[Any]:
    """Return the values of variables that were parts of objects which now have new parts."""
    if not applied.displaced:
        return []
    former = {id(obj) for obj in _parts(applied.displaced)} - {id(obj) for obj in _parts(changed)}
    values = variables_in(table.namespace).values()
    return [value for value in values if id(value) in former and not table.is_constant(type(value))]


def restore_inputs(earlier: Earlier, inputs: Inputs, lineage: Lineage) -> tuple[Table, list[str]]:
    """Restore the input variables of an earlier job in the notebook, if they differ from the current ones.

    Returns
    -------
    table, notes
        The notebook's objects, numbered as in that job, and notes for the user.
    """
    namespace, table, envelope, cell = inputs.table.namespace, inputs.table, earlier.envelope, earlier.cell
    old, new = (each["identity"]["variables"] for each in (cell, inputs.cell))
    differing = [
        name for name in inputs.names if name in old and old[name]["content"] != new[name]["content"]
    ]
    related = [name for name in drawn_with(differing, lineage) if name not in inputs.names]
    related = [name for name in related if id(namespace[name]) not in table.numbers]
    alike = _numbered_alike(cell, inputs.cell)
    table.truncate(1 + sum(alike.values()))
    if differing and not _restore_in_place(earlier, table, alike, differing):
        alike = {}
        table.truncate(1)
    has_copies = differing or any(slots and name not in alike for name, _, slots, _ in cell["records"])
    copies = inputs_of(
        earlier.plane,
        envelope,
        cell,
        table,
        lambda each: has_copies and is_input(each) and each.name not in alike,
    )
    kept = {name for name, _, slots, _ in cell["records"] if not slots and name not in differing}
    copies = {name: value for name, value in copies.items() if name not in kept or id(value) in table.numbers}
    copies = {name: value for name, value in copies.items() if name in inputs.names}
    replaced = [namespace[name] for name, value in copies.items() if namespace[name] is not value]
    namespace.update(copies)
    notes = [old_holders(replaced, namespace)]
    stored = cell["identity"]["beside"]
    wanted = {BESIDE + name for name in related if stored.get(name) == lineage.entries[name].origin}
    beside = inputs_of(earlier.plane, envelope, cell, table, lambda each: each.name in wanted)
    restored = [name.removeprefix(BESIDE) for name in beside]
    namespace.update(zip(restored, beside.values(), strict=True))
    if differing:
        cause = "unseeded random values" if set(differing) <= set(earlier.redrawn) else "different values"
        notes.insert(
            0,
            Remark(
                f"these variables had {cause} in the notebook, so the job's values were restored: "
                f"{listed([*differing, *restored])}"
            ),
        )
    if rest := [name for name in related if name not in restored]:
        notes.append(
            f"{listed(rest)} came from the same random draw as the restored variables but could not be "
            "restored, so the values no longer match. Set a seed, or run the cell with --fresh"
        )
    return table, [note for note in notes if note]


def _numbered_alike(old: dict[str, Any], new: dict[str, Any]) -> dict[str, int]:
    """Return the leading records that both cells number identically, each with its number of objects."""
    was, now = ([record for record in cell["records"] if record[2]] for cell in (old, new))
    pairs = takewhile(
        lambda pair: pair[0][::3] == pair[1][::3], zip(was, now, strict=False)
    )  # name and shape
    return {record[0]: len(record[2]) for record, _ in pairs}


def _restore_in_place(earlier: Earlier, table: Table, alike: Collection[str], differing: list[str]) -> bool:
    """Update the objects of a table to the job's inputs. Return False if some cannot be updated."""
    theirs = Table({})
    # Loading an object may need the notebook's modules and functions, whose records have no objects.
    theirs.namespace.update(
        {name: value for name, value in variables_in(table.namespace).items() if name not in alike}
    )
    theirs.namespace.update(
        variables_in(
            inputs_of(earlier.plane, earlier.envelope, earlier.cell, theirs, lambda each: each.name in alike)
        )
    )
    if any(obj is MISSING for obj in theirs.objects):
        return False
    changes = Watch(table, portable=True).changes(theirs)
    if changes.replaced or changes.lost:
        return False
    same = {
        name: value
        for name, value in theirs.namespace.items()
        if name not in differing or name not in alike or id(value) in theirs.numbers
    }
    ending, parcel = pack_changes(theirs, same, changes, {})
    n_objects = len(table.objects)
    applied = apply(
        ending, Parcel.read(parcel.listed(), list(map(bytearray, parcel.parts))), table, table.namespace
    )
    table.truncate(n_objects)
    return not (applied.stale or applied.missing)


@without_collections()
def take(shell: Any, stored: Stored, table: Table, imports: list[str]) -> tuple[Applied, list[str]]:
    """Apply a job's changes to the notebook. Return what was applied, and notes for the user."""
    ending, namespace = stored.ending, table.namespace
    assert ending is not None
    environment.apply(ending["environment"])
    sys.path[:0] = [entry for entry in ending.get("prepended", ()) if entry not in sys.path]
    sys.path += [entry for entry in ending.get("appended", ()) if entry not in sys.path]
    if ending.get("folder"):
        with contextlib.suppress(OSError):  # it has been removed since
            os.chdir(ending["folder"])
    surroundings.import_all([name for name in imports if name in ending["imported"]])
    surroundings.follow_log_files()
    had = set(namespace)
    applied = apply(ending, stored.parcel(), table, namespace)
    notes = [*ending["notes"], *apply_settings(shell, applied.more)]
    for why in dict.fromkeys(applied.missing.values()):
        names = [name for name, reason in applied.missing.items() if reason == why]
        old = [name for name in names if name in had]
        deleted = f". The old value of {listed(old)} was deleted" if old else ""
        if why != PROGRESS_BAR:  # nobody uses a bar after its loop
            notes.append(f"{listed(names)} could not be returned from the job: {why}{deleted}")
    if applied.stale:
        stale = names_holding(applied.stale, _numbered(namespace, table), table)
        notes.append(
            f"the cell's changes to {listed(stale) or 'an object'} could not be applied in the notebook"
        )
    old = [table.objects[n] for n in ending["replaced"]]
    old += _displaced_variables(applied, table, [table.objects[n] for n in ending["changed"]])
    if note := old_holders(old, namespace):
        notes.append(note)
    return applied, notes


def _numbered(namespace: dict[str, Any], table: Table) -> dict[str, Any]:
    variables = variables_in(namespace).items()
    return {name: value for name, value in variables if id(value) in table.numbers or type(value) is tuple}
