"""The checkpoint of a call that resumes, before its first snapshot and after an exception.

If a job has a checkpoint, the store deletes the values that came after it, and the next attempt yields them
under the same numbers. A reader thus sees each value once. The *beginning* is a checkpoint without a value,
which has that effect from the job's first value on.
"""

from __future__ import annotations

from typing import Final

from lakeshore import wire
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import VARIABLES_SUFFIX, Claimed, Plane
from lakeshore.worker.reporting import checkpoints, positions, remembered

BEGINNING: Final = wire.Frame(wire.FrameKind.BEGIN, 0, meta={"beginning": True}).to_bytes()


def start_afresh(plane: Plane, claimed: Claimed, worker_id: str) -> None:
    """Make the next attempt start from the beginning, unless the function saves checkpoints of its own."""
    first = next((frame for _, frame in checkpoints.stored(plane, claimed.id)), BEGINNING)
    if first != BEGINNING and not positions.has_snapshot(plane, claimed.id):
        return
    capabilities(plane).checkpoint(claimed.id, worker_id, frame=None, fence=claimed.fence)
    frames = remembered.frames_of(remembered.FORGET, is_first=True)
    plane.journal_extend(claimed.id + VARIABLES_SUFFIX, frames, worker_id=worker_id, fence=claimed.fence)
