"""Leave out the largest results of a cell if the store cannot take them all."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from lakeshore.base.text import size
from lakeshore.cells.parcel import Parcel
from lakeshore.operations.stored import Ending
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import UPDATES, Kind, Record, label_of

_LEAST_BYTES: Final = 64 * 1024
"""Smaller results are never left out for their own size."""
_ONLY_IN_PROCESS: Final = "some results of the cell will be lost when the worker's process ends"


class Process(NamedTuple):
    """The process that has a cell's held groups.

    Attributes
    ----------
    n_objects : int
        The size of the job's table, which ends with the objects of the returned parcel.
    keep_unstored : callable
        Turns a group into one that exists only in this process, for the given reason.
    """

    n_objects: int
    keep_unstored: Callable[[HeldGroup, str], object]


def leaving_out(ending: Ending, parcel: Parcel, problem: str, process: Process | None) -> Iterator[None]:
    """Remove the largest remaining result from an ending and its parcel at each step."""
    sizes: list[tuple[int, HeldGroup | Record]] = [(each.size_bytes, each) for each in parcel.records]
    sizes += [(group["size_bytes"], group) for group in groups_of(ending)]
    for size_bytes, result in sorted(sizes, key=lambda pair: -pair[0]):
        if size_bytes < _LEAST_BYTES:
            return
        why = f"{size(size_bytes)} could not be stored ({problem.rstrip('.')})"
        if not isinstance(result, Record):
            assert process is not None
            _leave_out_group(result, ending, process, why)
        else:
            if process is not None:
                for group in _built_on(result, ending, parcel, process):
                    _leave_out_group(group, ending, process, why)
            _leave_out_record(result, ending, parcel, why)
        ending["is_partial"] = True
        yield


def _built_on(record: Record, ending: Ending, parcel: Parcel, process: Process) -> list[HeldGroup]:
    """Return the groups that refer to objects of this record, or of a later one, which may share them."""
    later = parcel.records[parcel.records.index(record) :]
    first = process.n_objects - sum(each.n_objects for each in later)
    return [group for group in groups_of(ending) if max(group["base"], default=-1) >= first]


def groups_of(ending: Ending) -> list[HeldGroup]:
    """Return the held groups that a cell has made."""
    return ending["resided"]["groups"] if "resided" in ending else []


def _leave_out_record(record: Record, ending: Ending, parcel: Parcel, why: str) -> None:
    """Empty a value's pickle. Loading it then fails, and the objects of later values keep their numbers."""
    index = parcel.records.index(record)
    first = sum(len(earlier.sizes) for earlier in parcel.records[:index])
    parcel.parts[first : first + len(record.sizes)] = [memoryview(b"")]
    parcel.records[index] = record._replace(sizes=[0])
    if Kind.VARIABLE.includes(record.name):
        ending["refused"][record.name] = why
        ending["descriptions"].pop(record.name, None)
    elif "notes" in ending:
        what = (
            "the cell's changes to its inputs" if record.name == UPDATES else f"the {label_of(record.name)}"
        )
        ending["notes"].append(f"{what} could not be returned from the job: {why}")


def _leave_out_group(group: HeldGroup, ending: Ending, process: Process, why: str) -> None:
    if group["index"] is None:
        return
    for name in group["variables"]:
        if ending["descriptions"].pop(name, None) is not None:
            ending["refused"][name] = why
    # The notebook gives the reason for each variable.
    note = _ONLY_IN_PROCESS if group["variables"] else f"{_ONLY_IN_PROCESS}: {why}"
    if note not in ending["notes"]:
        ending["notes"].append(note)
    process.keep_unstored(group, why)
