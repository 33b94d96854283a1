"""Carry the pickles of variables that have failed to load into later saves, since the cause may pass."""

from __future__ import annotations

import pickle
from typing import Final, NamedTuple

from lakeshore.cells.parcel import Parcel, references_in
from lakeshore.wire.parcel_records import Kind, Record, numbers_of

UNLOADED: Final = Kind.CELL.name_for("unloaded")
"""The name of the list of `Unloaded` in a save."""


class Unloaded(NamedTuple):
    """Some variables of an earlier save. Its parcel also has the values with which they share objects."""

    names: set[str]
    parcel: Parcel


def extracted(parcel: Parcel, names: set[str]) -> Unloaded:
    """Return the part of a parcel that some values need. The other records stay, to keep the numbering."""
    found = Unloaded(set(), Parcel(renumbered=parcel.renumbered))
    numbers: set[int] = set()
    own_numbers = numbers_of(parcel.records)
    for place, (record, parts) in reversed(list(enumerate(parcel.by_record()))):
        is_needed = record.name in names or not numbers.isdisjoint(own_numbers[place])
        if is_needed and parts[0]:  # a damaged pickle is empty
            found.names.update({record.name} & names)
            numbers.update(parcel.renumbered.get(place, {}).values() or references_in(parts[0]))
        else:
            parts = [b""]
        found.parcel.records.insert(0, record._replace(sizes=list(map(len, parts))))
        found.parcel.parts[:0] = parts
    return found


def packed(unloaded: list[Unloaded]) -> Parcel:
    """Return a parcel with the one value `UNLOADED`, without copying the data."""
    buffers: list[pickle.PickleBuffer] = []
    value = [
        Unloaded(
            names, Parcel(parcel.records, list(map(pickle.PickleBuffer, parcel.parts)), parcel.renumbered)
        )
        for names, parcel in unloaded
    ]
    data = pickle.dumps(value, 5, buffer_callback=buffers.append)
    parts = [memoryview(data), *(buffer.raw() for buffer in buffers)]
    return Parcel([Record(UNLOADED, list(map(len, parts)), [], b"")], parts)
