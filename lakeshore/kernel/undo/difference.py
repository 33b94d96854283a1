"""Find the values that two saves have in common. Equal bytes are not enough, since values share objects."""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from lakeshore.kernel.saving.index import Index
from lakeshore.wire.parcel_records import Record, numbers_of


class Link(NamedTuple):
    """An object, by the first value that has it and its place in that. The namespace's `owner` is empty."""

    owner: str
    place: int


class Value(NamedTuple):
    """A saved value, with the objects of earlier values that it refers to."""

    record: Record
    digest: bytes
    links: list[Link]


def values_of(index: Index) -> dict[str, Value]:
    """Return the values of a save by their names, in their order."""
    starts = [0, *(numbers.start for numbers in numbers_of(index.records))]
    names = ["", *(record.name for record in index.records)]

    def link_to(number: int) -> Link:
        position = bisect_right(starts, number) - 1
        return Link(names[position], number - starts[position])

    rows = zip(index.records, index.digests, index.references, strict=True)
    return {record.name: Value(record, digest, list(map(link_to, used))) for record, digest, used in rows}


def without_unused(values: dict[str, Value], prefixes: tuple[str, ...]) -> dict[str, Value]:
    """Leave out the values whose names have one of the prefixes, unless the others refer to them."""
    used = {name for name in values if not name.startswith(prefixes)}
    for name, value in reversed(values.items()):
        if name in used:
            used.update(link.owner for link in value.links)
    return {name: value for name, value in values.items() if name in used}


def changed(wanted: dict[str, Value], present: dict[str, Value]) -> dict[str, Value]:
    """Return the wanted values that differ from the present ones, or refer to such a value."""
    found: dict[str, Value] = {}
    for name, value in wanted.items():
        if present.get(name) != value or any(link.owner in found for link in value.links):
            found[name] = value
    return found
