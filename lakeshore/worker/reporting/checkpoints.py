"""Encode and read checkpoints. A checkpoint is split into frames, and the first frame also has a header."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.errors import UnpackError
from lakeshore.functions.yields import Yields
from lakeshore.planes.contract import CHECKPOINT_SUFFIX, Claimed, Plane
from lakeshore.wire.codecs import CONTENT_MARK
from lakeshore.wire.content import Opener
from lakeshore.wire.frames import plain_frame
from lakeshore.wire.large import Packed, cut

PIECE_BYTES: Final = wire.CHUNK_SIZE // 2


class Saved(NamedTuple):
    """A checkpoint that has been read from the plane.

    Attributes
    ----------
    frames : int
        The number of frames that the job had yielded.
    """

    frames: int
    value: Any


def frames_of(packed: Packed, attempt: int, frames: int) -> Iterator[bytes]:
    """Return the frames of a checkpoint. The packed value is copied one piece at a time."""
    pieces = cut(packed.apart(), PIECE_BYTES)
    head = [attempt, frames, None, packed.sizes(), next(pieces)]  # None is a field that is no longer used
    return map(plain_frame, chain((head,), pieces))


def read(frames: Iterable[bytes], opener: Opener | None = None) -> Saved | None:
    """Decode a checkpoint from its frames. Return None if there are no frames."""
    parts = _parts(frames)
    head = next(parts, None)
    if head is None:
        return None
    _, n_frames, _, sizes, piece = head
    return Saved(n_frames, wire.unpack_apart(sizes, chain((piece,), parts), opener))


def _parts(frames: Iterable[bytes]) -> Iterator[Any]:
    assembler = wire.Assembler()
    for frame in frames:
        event = assembler.feed(frame)
        if event is not None and event.kind == "value":  # skip the marker frame that the store appends
            yield event.value


def stored(plane: Plane, id: str, since: int = -1) -> Iterator[tuple[int, bytes]]:
    """Return the `frames_so_far` of a job's latest checkpoint."""
    from lakeshore.operations.frames import frames_so_far  # a child process has no plane, and starts sooner

    return frames_so_far(plane, id + CHECKPOINT_SUFFIX, since)


def yielded_keys(plane: Plane, id: str, n_frames: int) -> bytes | None:
    """Return the packed manifest of the yielded keys, or None if a frame is missing or is not a key."""
    from lakeshore.operations.frames import frames_so_far  # as above

    yields, assembler = Yields(), wire.Assembler()
    for _, frame in frames_so_far(plane, id):
        if CONTENT_MARK in frame:
            return None
        event = assembler.feed(frame)
        n_frames -= event is None or event.kind == "value"
        if event is not None and event.kind == "value":
            yields.add(event.value)
            if not yields.are_keys:
                return None
    return None if n_frames > 0 else wire.pack(yields.manifest())


def last_attempt(plane: Plane, id: str) -> int:
    """Return the attempt that saved the latest checkpoint, or 0 if the checkpoint is missing or corrupt."""
    try:
        head = next(_parts(frame for _, frame in stored(plane, id)), None)
    except UnpackError:
        return 0
    return head[0] if type(head) is list and head and type(head[0]) is int else 0


def losses_since(plane: Plane, claimed: Claimed, losses: int) -> int:
    """Return how many of a job's `losses` came after its latest checkpoint, or all if it has none."""
    attempt = last_attempt(plane, claimed.id)
    if not attempt:
        return losses
    for _, mark in deque(stored(plane, claimed.id), maxlen=1):
        with suppress(UnpackError):
            before = (wire.Frame.from_bytes(mark).meta or {}).get("losses")
            if type(before) is int and before <= losses:
                return losses - before
    # An earlier release stored this checkpoint without a loss count. Assume that each later attempt was lost.
    return min(losses, claimed.attempt - attempt) if attempt <= claimed.attempt else losses


class Pace:
    """Decides which checkpoints a job waits for: the first `BURST`, and then ten per second."""

    __slots__ = ("_at", "_left")

    BURST: Final = 100
    EVERY: Final = 0.1

    def __init__(self) -> None:
        self._left, self._at = float(self.BURST), time.monotonic()

    def waits(self) -> bool:
        """Return whether the job should wait until the checkpoint that it is saving has been stored."""
        now = time.monotonic()
        self._left, self._at = min(self.BURST, self._left + (now - self._at) / self.EVERY), now
        if self._left < 1:
            return False
        self._left -= 1
        return True
