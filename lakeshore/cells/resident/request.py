"""What a kernel tells a cell's job about the objects that the worker's process may still have.

These dicts are stored with the job, as `Cell.resident`. A job runs correctly if the process has nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final, NotRequired, TypedDict

from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import StoredRecords

_VALUE_PREFIX: Final = "_lakeshore_value_"

Runs = list[list[int]]
"""Numbers as pairs of a first number and a count. Most of the numbers here are consecutive."""


class GivenGroup(TypedDict):
    """A held group that a cell needs.

    Attributes
    ----------
    group : HeldGroup
        Its description, with only the variables that the notebook still has, and without `base`.
    base_number : int
        The number, in the job's table, of the list that has its base.
    wanted, required : list of str
        The variables of the group that the cell may read, and those without which it must not start.
    """

    group: HeldGroup
    base_number: int
    wanted: list[str]
    required: list[str]


class StoredDelta(TypedDict):
    """A `lakeshore.cells.resident.mirror.Delta`. A large parcel is content with an `index`, not `parts`."""

    known: Runs
    numbers: Runs
    records: StoredRecords
    parts: list[bytes]
    index: str | None


class Remaining(TypedDict):
    """Which of the live objects of a process the notebook still has.

    Attributes
    ----------
    after : str or None
        See `lakeshore.cells.resident.mirror.Plan`.
    alive
        The serials that the process must keep.
    held : dict
        For each group that it must keep, by version, the variables that the notebook still has.
    fetched : dict
        For each group that the kernel has fetched since the last job, the serial of its first object.
    unloadable : HeldGroup
        The group of the last job's results that the kernel could not load, if there are any.
    """

    after: str | None
    alive: Runs
    held: dict[str, list[str]]
    fetched: dict[str, int]
    unloadable: NotRequired[HeldGroup]


class Residency(Remaining):
    """The held groups of a job, and how it uses the live objects of a process.

    Attributes
    ----------
    next_serial, delta
        See `lakeshore.cells.resident.mirror.Plan`.
    numbers, serials
        The numbers of the mirrored objects in the job's table, and their serials.
    bulks
        `Table.bulks` of the job's table.
    overwritten : list of str
        The held variables that the cell assigns or deletes without reading them.
    reloads : bool
        Whether the source of one of the user's modules has changed since the last job.
    large_bytes : int
        The size from which variables are held.
    keep : list of str or int or None
        The value of ``--keep``: the variables to store, or the limit for their total size.
    """

    groups: list[GivenGroup]
    numbers: Runs
    serials: Runs
    bulks: Runs
    next_serial: int
    delta: StoredDelta | None
    overwritten: list[str]
    reloads: bool
    large_bytes: int
    keep: list[str] | int | None


def to_runs(numbers: Iterable[int]) -> Runs:
    """Compress numbers, keeping their order."""
    runs: Runs = []
    for number in numbers:
        if runs and sum(runs[-1]) == number:
            runs[-1][1] += 1
        else:
            runs.append([number, 1])
    return runs


def from_runs(runs: Runs) -> list[int]:
    """Convert the result of `to_runs` back."""
    return [number for first, count in runs for number in range(first, first + count)]


def serials_of(request: Residency) -> dict[int, int]:
    """Return the serial of each mirrored input of a job, by its number."""
    return dict(zip(from_runs(request["numbers"]), from_runs(request["serials"]), strict=True))


def value_name(job: str) -> str:
    """Return the name under which the last value of a job's cell is held, as if it were a variable."""
    return _VALUE_PREFIX + job


def is_value_name(name: str) -> bool:
    """Return whether a name is a result of `value_name`."""
    return name.startswith(_VALUE_PREFIX)


def without_residency() -> Residency:
    """Return the request for a cell that has none. Its job returns all variables."""
    return Residency(
        groups=[],
        after=None,
        numbers=[],
        serials=[],
        bulks=[],
        next_serial=1,
        delta=None,
        alive=[],
        held={},
        fetched={},
        overwritten=[],
        reloads=True,
        large_bytes=sys.maxsize,
        keep=None,
    )
