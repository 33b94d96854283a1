"""Small values that an attempt of a job leaves for later attempts, in the job's variables journal."""

from __future__ import annotations

from typing import Any, Final

from lakeshore import wire
from lakeshore.operations.frames import frames_so_far
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import VARIABLES_SUFFIX, Claimed, Plane
from lakeshore.worker.reporting import checkpoints, positions

FORGET: Final = "forget the earlier attempts"
"""After this value, later attempts do not get those that came before it."""
_PACKED_FORGET: Final = wire.pack(FORGET)
BEGINNING: Final = wire.Frame(wire.FrameKind.BEGIN, 0, meta={"beginning": True}).to_bytes()


def frames_of(value: Any, *, is_first: bool) -> list[bytes]:
    """Return the frames for a value. Readers of the job's variables see only an empty ``output``."""
    frames = wire.value_frames({"remembered": wire.pack(value), "output": []})
    if is_first:  # a later attempt cannot read the first frame of a journal
        return wire.value_frames({"output": []}) + frames
    return frames


def read(plane: Plane, id: str) -> list[Any]:
    """Return the values of the attempts before the current one, since the job last started afresh."""
    earlier: list[bytes] = []
    latest: list[bytes] = []
    assembler = wire.Assembler()
    assembler.gap()  # the read skips the first frame
    for _, frame in frames_so_far(plane, id + VARIABLES_SUFFIX, since=0):
        event = assembler.feed(bytes(frame))
        if event is None:
            continue
        if event.kind == "attempt":
            earlier = earlier + latest if _continues(event) else []
            latest = []
        elif type(event.value) is dict and "remembered" in event.value:
            latest.append(event.value["remembered"])
            if latest[-1] == _PACKED_FORGET:
                earlier = []
                latest = []
    return [wire.unpack(packed) for packed in earlier]


def _continues(start: wire.Event) -> bool:
    meta = start.meta or {}
    # The journals of earlier releases do not say, but a job that starts afresh is at attempt 1.
    return bool(meta.get("continues", meta["attempt"] > 1))


# The checkpoint of a call that resumes, before its first snapshot and after an exception. If a job has a
# checkpoint, the store deletes the values that came after it, and the next attempt yields them under the same
# numbers. A reader thus sees each value once. The *beginning* is a checkpoint without a value, which has that
# effect from the job's first value on.


def start_afresh(plane: Plane, claimed: Claimed, worker_id: str) -> None:
    """Make the next attempt start from the beginning, unless the function saves checkpoints of its own."""
    first = next((frame for _, frame in checkpoints.stored(plane, claimed.id)), BEGINNING)
    if first != BEGINNING and not positions.has_snapshot(plane, claimed.id):
        return
    capabilities(plane).checkpoint(claimed.id, worker_id, frame=None, fence=claimed.fence)
    frames = frames_of(FORGET, is_first=True)
    plane.journal_extend(claimed.id + VARIABLES_SUFFIX, frames, worker_id=worker_id, fence=claimed.fence)
