"""Match the notebook's objects to those that an earlier job got, so that its changes can be applied.

A job refers to objects by number. Where the notebook's object differs, a copy of the job's input takes its
place.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cells import rebuild
from lakeshore.cells.parcel import references_digest, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import Cell
from lakeshore.cells.stored import parcel_in
from lakeshore.wire.parcel_records import Kind, Record, label_of, records_from_stored


class Numbering(NamedTuple):
    """The inputs of a job.

    Attributes
    ----------
    table : Table
        Their objects, numbered as in the job.
    copies : dict
        The variables for which the table has copies instead of the notebook's objects.
    """

    table: Table
    copies: dict[str, Any]


def digests_of(cell: Cell) -> dict[str, bytes]:
    """Return the digest of each variable that a cell gets."""
    variables = cell["identity"]["variables"].items()
    return {name: each["content"] for name, each in variables if Kind.VARIABLE.includes(name)}


def number_like(earlier: Earlier, inputs: Inputs, restorable: Collection[str]) -> Numbering | None:
    """Return the job's inputs, or None if a module or the base of a held group differs, or a copy fails.

    The notebook's objects stand for an input if they have its structure, and either have its content or
    are of a `restorable` variable. The notebook is not changed.
    """
    own = _OwnRecords(inputs)
    table = Table(inputs.table.namespace, shares_files=inputs.table.shares_files)
    copies = {}
    parcel = parcel_in(earlier.plane, earlier.cell["records"], earlier.envelope.args, 0)
    for record in parcel.records:
        name = record.name
        is_variable = Kind.VARIABLE.includes(name)
        if not is_variable and not record.slots and not Kind.MODULE.includes(name):
            continue
        has_content = name in restorable or _digest(earlier.cell, name) == _digest(inputs.cell, name)
        if has_content and own.fits(record, table, earlier.cell):
            own.add_to(table, name)
            continue
        if not is_variable:
            return None
        with rebuild.keeping_modules():
            [(_, value, error)] = unpack(
                parcel.only(record.__eq__).opened(earlier.plane), table, is_input=True
            )
        if error is not None:
            return None
        copies[name] = value
    return Numbering(table, copies)


def _digest(cell: Cell, name: str) -> bytes | None:
    """Return the digest of a value of a cell's parcel."""
    identity = cell["identity"]
    if name in identity["variables"]:
        return identity["variables"][name]["content"]
    return identity.get("other_modules", {}).get(label_of(name))


class _OwnRecords:
    """The values that the notebook would send now, each with the numbers of its objects."""

    def __init__(self, inputs: Inputs) -> None:
        self._inputs = inputs
        self._records: dict[str, Record] = {}
        self._numbers: dict[str, range] = {}
        first = 1  # number 0 is the namespace
        for record in records_from_stored(inputs.cell["records"]):
            self._records[record.name] = record
            self._numbers[record.name] = range(first, first + record.n_objects)
            first += record.n_objects

    def fits(self, theirs: Record, table: Table, cell: Cell) -> bool:
        """Return whether a value has the job's shape, and shares the same objects with earlier ones."""
        ours = self._records.get(theirs.name)
        if ours is None or (ours.shape, ours.n_objects) != (theirs.shape, theirs.n_objects):
            return False
        objects = self._inputs.table.objects
        shared = [id(objects[number]) for number in self._inputs.references[theirs.name]]
        if not all(key in table.numbers for key in shared):
            return False
        expected = cell["identity"].get("references", {}).get(theirs.name)
        return expected in (None, references_digest(table.numbers[key] for key in shared))

    def add_to(self, table: Table, name: str) -> None:
        """Give the objects of a value the next numbers of another table."""
        own = self._inputs.table
        numbers = self._numbers[name]
        shift = len(table.objects) - numbers.start
        table.bulks += [
            range(bulk.start + shift, bulk.stop + shift) for bulk in own.bulks if bulk.start in numbers
        ]
        for number in numbers:
            table.add(own.objects[number])
