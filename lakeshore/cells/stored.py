"""Write the journal that contains a job's variables, and load them. See `lakeshore.operations.stored`."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final

from lakeshore import wire
from lakeshore.cells.parcel import Parcel
from lakeshore.errors import DispatchError, PackError
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.states import State
from lakeshore.wire.content import Split
from lakeshore.worker.outcome import FINISH_SECONDS, KILL_AFTER
from lakeshore.worker.output import Sink

FORMAT: Final = 2
"""The version of the data format that a kernel and a cell's job exchange."""
STOPPING_SECONDS: Final = KILL_AFTER + 2
"""The time within which a worker notices a cancellation and the cell stops or is killed."""
_LOOK_SECONDS: Final = 0.05


def write_files(sink: Sink, machine: str, stamps: dict[str, Any]) -> None:
    """Write stamps of files on the `machine` of the job."""
    sink.variables(_frames_of_files(machine, stamps))


def _frames_of_files(machine: str, stamps: dict[str, Any]) -> list[bytes]:
    listed = [[path.encode("utf-8", "surrogateescape"), stamp] for path, stamp in stamps.items()]
    return wire.value_frames({"files": listed, "machine": machine})


def write_workspace(sink: Sink, facts: dict[str, Any]) -> None:
    """Write facts about the job's directory on the host of an agent."""
    sink.variables(wire.value_frames({"workspace": facts}))


def write_ending(sink: Sink, ending: dict[str, Any], parcel: Parcel) -> None:
    """Write the summary of a cell's changes and the parcel with its variables."""
    frames = wire.value_frames({"ending": {**ending, "format": FORMAT, "records": parcel.listed()}})
    split = Split(sink.content.is_possible)
    try:
        frames += wire.value_frames({"parts": parcel.packable()}, split=split)
        if split.parts:
            sink.content.put("job", split)
    except (
        DispatchError,
        PackError,
    ) as exc:  # the cell's work is done, and its output and result still count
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
        is_storing = self._is_storing or self.ending is not None
        return bool(now - row["finished_at"] < STOPPING_SECONDS + (FINISH_SECONDS if is_storing else 0))

    @property
    def is_complete(self) -> bool:
        """Whether the ending and its parts have been read."""
        return self.ending is not None and self._parts is not None

    def parcel(self) -> Parcel:
        """Return the parcel of a complete ending, in newly allocated memory."""
        assert self.ending is not None
        return parcel_in(self.plane, self.ending["records"], wire.pack(self._parts), "parts").opened(
            self.plane
        )


def parcel_in(plane: Plane, records: list[list[Any]], packed: bytes, key: str | int) -> Parcel:
    """Return the parcel whose parts are an item of a packed value. Its large parts are not read yet."""

    store = capabilities(plane).content_store

    def outermost(value: Any) -> Any:
        """Load a value that was stored as content, but not the content that it refers to."""
        if type(value) is wire.Stored and store is not None:
            return wire.unpack(store.load(value.names[0], "variables"))
        return value

    return Parcel.read(records, outermost(outermost(wire.unpack(bytes(packed)))[key]))
