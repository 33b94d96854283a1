"""Where a job's output stood at a snapshot. This is a stored format.

The position is stored in the first frames of the snapshot, so that the two are committed together. They are
BEGIN frames, which every reader of a checkpoint's value skips.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final, NotRequired, TypedDict

from lakeshore import wire
from lakeshore.operations.frames import BEGIN, frame_in
from lakeshore.planes.contract import Plane
from lakeshore.wire.large import cut
from lakeshore.worker.reporting import checkpoints

if TYPE_CHECKING:
    from lakeshore.metrics.recorder import RecorderState

_KEY: Final = "position"


class LogState(TypedDict):
    """The attributes of the `LogBuffer` and the `LogBudget` with which a later attempt continues the log."""

    clears_next: bool
    dropped: int
    blocks: NotRequired[list[list[int]]]


class Position(TypedDict):
    """The state of a job's output.

    Attributes
    ----------
    seq : int
        The number of the log's last frame, or -1 if the log was empty.
    tag : int
        Identifies the mark in the progress journal that says where the curves stood.
    recorder : RecorderState
        The progress, and the state of the parsers that read metrics from the output.
    seconds : float
        How long the job had run, including the attempts that it resumed.
    """

    seq: int
    buffer: LogState
    tag: int
    recorder: RecorderState
    seconds: float


def frames_of(position: Position) -> list[bytes]:
    """Return the frames that precede those of the snapshot's value."""
    pieces = cut([wire.pack(position)], checkpoints.PIECE_BYTES)
    return [wire.Frame(wire.FrameKind.BEGIN, 0, meta={_KEY: bytes(piece)}).to_bytes() for piece in pieces]


def split(frames: Iterator[bytes]) -> tuple[Position | None, Iterator[bytes]]:
    """Return the position of a checkpoint, or None if it is not a snapshot, and the rest of its frames."""
    pieces = []
    for frame in frames:
        piece = _piece_in(frame)
        if piece is None:
            frames = chain((frame,), frames)
            break
        pieces.append(piece)
    if not pieces:
        return None, frames
    return wire.unpack(b"".join(pieces)), frames


def has_snapshot(plane: Plane, id: str) -> bool:
    """Return whether a job's checkpoint is a snapshot."""
    for _, frame in checkpoints.stored(plane, id):
        return _piece_in(frame) is not None
    return False


def _piece_in(frame: bytes) -> bytes | None:
    if not frame.startswith(BEGIN):
        return None
    return (frame_in(frame).meta or {}).get(_KEY)
