"""Give the notebook the inputs of an earlier job, so that the job's changes can be applied to them.

The job's result refers to its inputs by number. The notebook's objects keep their numbers as far as both
parcels number alike, and get the job's content in place. The remaining inputs are loaded as copies.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from lakeshore.cell_jobs.client.holders import old_holders
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier, is_same
from lakeshore.cells.ending import apply, pack_changes, variables_in
from lakeshore.cells.load import inputs_of, is_input
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.request import Cell
from lakeshore.notebook.notes import listed
from lakeshore.wire.parcel_records import Kind, Record, records_from_stored


def restore_inputs(earlier: Earlier, inputs: Inputs) -> list[str]:
    """Restore the inputs that differ from the job's, and number `inputs.table` as it did. Return notes."""
    table = inputs.table
    namespace = table.namespace
    old = earlier.cell["identity"]["variables"]
    new = inputs.cell["identity"]["variables"]
    differing = [
        name for name in inputs.names if name in old and old[name]["content"] != new[name]["content"]
    ]

    alike = _numbered_alike(earlier.cell, inputs.cell)
    table.truncate(1 + sum(alike.values()))  # number 0 is the namespace
    if differing and not restore_in_place(earlier, table, alike, differing):
        alike = {}
        table.truncate(1)
    copies = _load_copies(earlier, inputs, alike, differing)
    replaced = [namespace[name] for name, value in copies.items() if namespace[name] is not value]
    namespace.update(copies)
    notes = old_holders(replaced, namespace)

    different = [name for name in differing if not is_same(old[name], new[name])]
    if different:
        notes.insert(
            0,
            f"the job's values of {listed(different)} have replaced the notebook's. Variables that the cell "
            "does not use keep their values, even if they depend on those",
        )
    return notes


def _load(earlier: Earlier, table: Table, is_wanted: Callable[[Record], bool]) -> dict[str, Any]:
    return inputs_of(earlier.plane, earlier.envelope, earlier.cell, table, is_wanted)


def _with_objects(cell: Cell) -> list[Record]:
    return [record for record in records_from_stored(cell["records"]) if record.slots]


def _numbered_alike(old: Cell, new: Cell) -> dict[str, int]:
    """Return the leading records that both cells number identically, each with its number of objects."""
    alike = {}
    for was, now in zip(_with_objects(old), _with_objects(new), strict=False):
        # The base of a group is named after a job, which a repeated cell replaces.
        are_bases = Kind.HELD.includes(was.name) and Kind.HELD.includes(now.name)
        is_same = was.name == now.name or (are_bases and _content_of(was, old) == _content_of(now, new))
        if not is_same or was.shape != now.shape:
            break
        alike[was.name] = was.n_objects
    return alike


def _content_of(record: Record, cell: Cell) -> bytes:
    return cell["identity"]["variables"][record.name]["content"]


def restore_in_place(earlier: Earlier, table: Table, alike: Collection[str], differing: list[str]) -> bool:
    """Update the objects of a table to the job's inputs. Return False if some cannot be updated.

    This treats the job's inputs as if a cell had produced them from the notebook's objects.
    """
    theirs = Table({})
    # Loading an object may need the notebook's modules and functions, whose records have no objects.
    for name, value in variables_in(table.namespace).items():
        if name not in alike:
            theirs.namespace[name] = value
    loaded = _load(earlier, theirs, lambda record: record.name in alike)
    theirs.namespace.update(variables_in(loaded))
    if any(obj is MISSING for obj in theirs.objects):
        return False
    changes = Watch(table, portable=True).changes(theirs)
    if changes.replaced or changes.lost:
        return False

    not_assigned = dict(theirs.namespace)
    for name in differing:
        # An immutable value, such as a tuple of arrays, has no update and must be assigned instead.
        if name in alike and name in not_assigned and id(not_assigned[name]) not in theirs.numbers:
            del not_assigned[name]
    ending, parcel = pack_changes(theirs, not_assigned, changes, {})
    writable = Parcel(parcel.records, [bytearray(part) for part in parcel.parts])
    n_objects = len(table.objects)
    applied = apply(ending, writable, table, table.namespace)
    table.truncate(n_objects)  # the job does not know the objects that the updates have added
    return not applied.stale and not applied.missing


def _load_copies(
    earlier: Earlier, inputs: Inputs, alike: Collection[str], differing: list[str]
) -> dict[str, Any]:
    """Load the job's inputs that are not `alike`. Return those that must replace the notebook's variables."""
    numbered = {record.name for record in _with_objects(earlier.cell)}
    if not differing and numbered.issubset(alike):
        return {}
    table = inputs.table
    copies = _load(earlier, table, lambda record: is_input(record) and record.name not in alike)
    # An equal value without objects of its own can stay, unless it is an alias of a copied object.
    return {
        name: value
        for name, value in copies.items()
        if name in inputs.names and (name in differing or name in numbered or id(value) in table.numbers)
    }
