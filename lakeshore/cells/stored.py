"""Write the journal that contains a job's variables, and load them. See `lakeshore.operations.stored`."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from lakeshore import wire
from lakeshore.cells.ending import Process, groups_of, leaving_out
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import FORMAT
from lakeshore.errors import DispatchError, PackError
from lakeshore.operations.stored import Ending, StoredFacts
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.states import State
from lakeshore.wire.content import LazyOpener, Split
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored
from lakeshore.worker.outcome import FINISH_SECONDS, KILL_AFTER
from lakeshore.worker.output import Sink

STOPPING_SECONDS: Final = KILL_AFTER + 2
"""The time within which a worker notices a cancellation and the cell stops or is killed."""
_LOOK_SECONDS: Final = 0.05


def write_ending(
    sink: Sink,
    ending: Ending,
    parcel: Parcel,
    split: Split | None = None,
    process: Process | None = None,
) -> None:
    """Write the content in `split`, the summary of a cell's changes, and the parcel with its variables.

    If they cannot be stored even after waiting for disk space, the largest results are left out of `ending`
    and `parcel`.
    """
    ending.setdefault("format", FORMAT)
    split = split or Split(sink.content.is_possible)
    given = split.take()
    of_groups = _contents_of_groups(ending)

    def write(*, waits: bool) -> None:
        parts = wire.value_frames({"parts": parcel.packable()}, split=split)
        left_out = of_groups - _contents_of_groups(ending)
        split.parts |= {name: part for name, part in given.items() if name not in left_out}
        if split.parts:
            sink.content.put("job", split, waits=waits)
        ending["records"] = records_to_stored(parcel.records)
        sink.variables(wire.value_frames({"ending": ending}) + parts)

    try:
        write(waits=True)
        return
    except (DispatchError, PackError) as exc:
        problem = str(exc)
    for _ in leaving_out(ending, parcel, problem, process):
        with contextlib.suppress(DispatchError, PackError):
            write(waits=False)
            return
    # The cell's work is done, and its output and result still count.
    sink.write("stderr", f"\n[lakeshore: the cell's variables were not stored: {problem}]\n")


def _contents_of_groups(ending: Ending) -> set[str]:
    return {name for group in groups_of(ending) for name in group["contents"]}


class Stored(StoredFacts):
    """A reader that also waits for the variables of a job, and loads them."""

    def read_all(self, row: Mapping[str, Any]) -> None:
        """Read the journal of a finished job. If it was just cancelled, wait for its variables and files."""
        self.read()
        while not self._has_all() and self.may_come(row, time.time()):
            time.sleep(_LOOK_SECONDS)
            self.read()

    def _has_all(self) -> bool:
        return self.is_complete if self.folder is None else self.has_listed_files  # the files come last

    def may_come(self, row: Mapping[str, Any], now: float) -> bool:
        """Return whether a finished job may still be storing its variables, as a cancelled job does."""
        if row["state"] != State.CANCELLED or not row["started_at"]:
            return False
        seconds = STOPPING_SECONDS
        if self._is_storing or self.ending is not None:
            seconds += FINISH_SECONDS
        return bool(now - row["finished_at"] < seconds)

    @property
    def is_complete(self) -> bool:
        """Whether the ending and its parts have been read."""
        return self.ending is not None and self._parts is not None

    def parcel(self) -> Parcel:
        """Return the parcel of a complete ending, in newly allocated memory."""
        assert self.ending is not None
        parcel = parcel_in(self.plane, self.ending["records"], wire.pack(self._parts), "parts")
        return parcel.opened(self.plane)


def parcel_in(plane: Plane, records: StoredRecords, packed: bytes, key: str | int) -> Parcel:
    """Return the parcel whose parts are an item of a packed value. Its large parts are not read yet."""
    store = capabilities(plane).content_store
    opener = None if store is None else LazyOpener(partial(store.load, label="variables"))
    return Parcel.read(records, wire.unpack(bytes(packed), opener)[key])
