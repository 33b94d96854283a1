"""Store the parcel of a held group as content, and read it again.

Each large part is content of its own, so a new version stores only the tensors that have changed. The small
parts are stored together. An index lists the records and all of that content.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from typing import Any, NamedTuple, TypedDict

from lakeshore import wire
from lakeshore.cells.ending import Applied, apply
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling.table import Table
from lakeshore.operations.stored import Ending
from lakeshore.wire.content import THREADS, Split
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.large import LARGE, Source
from lakeshore.wire.parcel_records import StoredRecords, records_from_stored, records_to_stored
from lakeshore.wire.pieces import Assembled, Recipe, names_in, source_of

Opener = Callable[[str], memoryview]
"""Returns the named content as writable bytes that nothing else uses."""


class _Index(TypedDict):
    records: StoredRecords
    large: list[Recipe]
    small: Recipe | None


class Member(TypedDict):
    """One of several joined parcels. Its pickles use the `old` numbers, and the next ones for its objects."""

    index: str | None
    old: list[int]
    new: list[int]


class _Joined(TypedDict):
    members: list[Member]
    n_base: int


class Contents(NamedTuple):
    """The name of a parcel's index, and the names of all its content."""

    index_name: str
    names: list[str]


def split_off(parcel: Parcel, split: Split) -> Contents:
    """Add a parcel to the content that `split` collects."""
    index = _Index(records=records_to_stored(parcel.records), large=[], small=None)
    large = [part for part in parcel.parts if part.nbytes >= LARGE]
    small = [part for part in parcel.parts if part.nbytes < LARGE]
    with ThreadPoolExecutor(THREADS) as pool:  # hashing releases the GIL
        index["large"] += pool.map(lambda part: split.add_pieces(source_of(part), part), large)
    names = names_in(index["large"])
    if small:
        together = source_of(b"".join(small), accumulate(map(len, small)))
        recipe = index["small"] = split.add_pieces(together, parcel)
        names += names_in([recipe])
    index_name = split.add(Source.of(wire.pack(index)), parcel)
    return Contents(index_name, list(dict.fromkeys([index_name, *names])))


def join(members: list[Member], n_base: int, split: Split) -> str:
    """Add an index that makes one parcel of several, with a base of `n_base` objects. Return its name."""
    return split.add(Source.of(wire.pack(_Joined(members=members, n_base=n_base))), members)


def read_parcel(index_name: str | None, open_content: Opener) -> Parcel:
    """Return the parcel with this index, or an empty one for None."""
    if index_name is None:
        return Parcel()
    index = wire.unpack(bytes(open_content(index_name)))
    if "members" in index:
        return _read_joined(index, open_content)
    return _read_single(index, open_content)


def _read_joined(index: _Joined, open_content: Opener) -> Parcel:
    whole = Parcel()
    next_number = 1 + index["n_base"]
    for member in index["members"]:
        parcel = read_parcel(member["index"], open_content)
        n_objects = sum(record.n_objects for record in parcel.records)
        first_own = 1 + max(member["old"], default=0)
        numbers = dict(zip(member["old"], member["new"], strict=True))
        numbers.update(enumerate(range(next_number, next_number + n_objects), first_own))
        next_number += n_objects
        for record in parcel.records:
            whole.renumbered[len(whole.records)] = numbers
            whole.records.append(record)
        whole.parts += parcel.parts
    return whole


def _read_single(index: _Index, open_content: Opener) -> Parcel:
    parcel = Parcel(records_from_stored(index["records"]))
    large = iter(index["large"])
    small = memoryview(b"")
    if index["small"] is not None:
        small = Assembled(index["small"], open_content).whole()
    for record in parcel.records:
        for size in record.sizes:
            if size >= LARGE:
                parcel.parts.append(Assembled(next(large), open_content).whole())
            else:
                parcel.parts.append(bytearray(small[:size]))  # a copy, since tensors need aligned memory
                small = small[size:]
    return parcel


def table_of(base: list[Any], like: Table) -> Table:
    """Return the table to which a group's parcel refers."""
    table = Table(like.namespace, shares_files=like.shares_files)
    table.guessed_modules = like.guessed_modules
    for obj in base:
        table.add(obj)
    return table


def apply_group(group: HeldGroup, parcel: Parcel, table: Table, into: dict[str, Any]) -> Applied:
    """Update the base of a group, which is in `table`, and put the group's stored variables `into` a dict."""
    changed = [index + 1 for index in group["outdated"]]  # number 0 is the namespace
    return apply(Ending(deleted=[], refused={}, changed=changed), parcel, table, into)
