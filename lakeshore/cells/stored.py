"""Write the journal that contains a job's variables, and load them. See `lakeshore.operations.stored`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final

from lakeshore import wire
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import FORMAT
from lakeshore.errors import DispatchError, PackError
from lakeshore.operations.stored import Ending, StoredFacts
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.states import State
from lakeshore.wire.content import Split
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored
from lakeshore.worker.outcome import FINISH_SECONDS, KILL_AFTER
from lakeshore.worker.output import Sink

STOPPING_SECONDS: Final = KILL_AFTER + 2
"""The time within which a worker notices a cancellation and the cell stops or is killed."""
_LOOK_SECONDS: Final = 0.05


def write_ending(sink: Sink, ending: Ending, parcel: Parcel, split: Split | None = None) -> None:
    """Write the content in `split`, the summary of a cell's changes, and the parcel with its variables."""
    ending.setdefault("format", FORMAT)
    ending["records"] = records_to_stored(parcel.records)
    frames = wire.value_frames({"ending": ending})
    split = split or Split(sink.content.is_possible)
    try:
        frames += wire.value_frames({"parts": parcel.packable()}, split=split)
        if split.parts:
            sink.content.put("job", split)
    except (DispatchError, PackError) as exc:
        # The cell's work is done, and its output and result still count.
        sink.write("stderr", f"\n[lakeshore: the cell's variables were not stored: {exc}]\n")
    else:
        sink.variables(frames)


class Stored(StoredFacts):
    """A reader that also waits for the variables of a job, and loads them."""

    def read_all(self, row: Mapping[str, Any]) -> None:
        """Read the journal of a finished job. If it was just cancelled, wait for its variables."""
        self.read()
        while not self.is_complete and self.may_come(row, time.time()):
            time.sleep(_LOOK_SECONDS)
            self.read()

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

    def outermost(value: Any) -> Any:
        """Load a value that was stored as content, but not the content that it refers to."""
        if type(value) is wire.Stored and store is not None:
            return wire.unpack(store.load(value.names[0], "variables"))
        return value

    container = outermost(wire.unpack(bytes(packed)))
    parts = outermost(container[key])
    return Parcel.read(records, parts)
