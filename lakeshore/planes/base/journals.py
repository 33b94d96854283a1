"""The optional methods for journals."""

from __future__ import annotations

import contextlib
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from lakeshore.errors import WaitTimeout
from lakeshore.planes.base.core import CorePlane, not_supported
from lakeshore.planes.contract import SEQ_LIMIT, JobRow, Plane, check_bytes, check_held, check_whole

ANSWER_BYTES: Final = 4 * 1024 * 1024
"""The approximate maximum size of one result of `newest`."""
FRAME_BYTES: Final = 4096
"""The largest frame that `newest` returns."""
ENVELOPE_BYTES: Final = 4 * 1024 * 1024
"""The largest envelope that `newest` returns in full."""
OUTLINED_BYTES: Final = 64 * 1024 * 1024
"""The largest envelope for which `newest` returns an outline."""


def small_envelope(data: bytes) -> bytes | None:
    """Return an envelope as `newest` does: in full, as an outline, or as None, depending on its size."""
    if len(data) <= ENVELOPE_BYTES:
        return data
    from lakeshore.wire.arguments import outline  # imported lazily to keep submitting fast

    return outline(data) if len(data) <= OUTLINED_BYTES else None


class Newest(NamedTuple):
    """The changes in many jobs and journals, as returned by `BasePlane.newest`.

    Attributes
    ----------
    rows : dict
        The version and the row of each changed job, by id. The row is None if the job does not exist.
    journals : dict
        The ``(seq, frame)`` pairs after the cursor of each journal, by id.
    is_all : bool
        False if the result was truncated because of its size. The next call returns more.
    """

    rows: dict[str, tuple[int, JobRow | None]]
    journals: dict[str, list[tuple[int, bytes]]]
    is_all: bool = True


class JournalPlane(CorePlane):
    """The part of `BasePlane` that stores checkpoints, cuts logs and samples many journals."""

    def checkpoint(
        self,
        inv_id: str,
        worker_id: str,
        *,
        frame: bytes | None,
        pieces: int = 0,
        fence: int | None = None,
    ) -> None:
        """Store a checkpoint of a running job, replacing the previous one.

        Reading the journal ``inv_id + ".checkpoint"`` from the start returns the checkpoint's frames,
        followed by a marker frame that the plane adds. When the job is claimed again, the values that it
        yielded after the checkpoint are deleted. The next attempt yields them again, with the same sequence
        numbers.

        Parameters
        ----------
        frame : bytes or None
            The last frame of the checkpoint. None deletes the checkpoint and restarts the job's values. None
            together with `pieces` deletes only the frames of a checkpoint that failed partway.
        pieces : int
            The number of frames of this checkpoint that were already appended to that journal, default 0.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        NotSupported
            If this plane does not store checkpoints.
        """
        claim = check_held(inv_id, worker_id, fence)
        frame = None if frame is None else check_bytes(frame, "frame")
        self._store_checkpoint(*claim, frame, check_whole(pieces, "pieces", 0))

    def cut_log(
        self, inv_id: str, worker_id: str, *, after: int, before: int, fence: int | None = None
    ) -> None:
        """Delete the frames of a running job's log between two sequence numbers, both exclusive.

        The numbers of the deleted frames are not used again.

        Raises
        ------
        ClaimLost
            If the job is not running under this claim.
        NotSupported
            If this plane cannot delete frames of a log.
        """
        claim = check_held(inv_id, worker_id, fence)
        after = min(check_whole(after, "after", -1), SEQ_LIMIT - 1)
        before = min(check_whole(before, "before", 0), SEQ_LIMIT - 1)
        self._cut_log(*claim, after, before)

    def newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], *, most: int) -> Newest:
        """Return the rows that have changed, and a sample of the new frames of each journal.

        This is meant for callers that watch many jobs and do not need every value.

        Parameters
        ----------
        rows : mapping
            For each job id, the version that the previous call returned. Pass None in the first call, and the
            row also includes the ``"envelope"``. An envelope larger than `ENVELOPE_BYTES` is replaced by an
            outline, and one larger than `OUTLINED_BYTES` by None.
        journals : mapping
            For each journal id, the cursor, or -1 for the start. Frames of earlier attempts are ignored.
        most : int
            The maximum number of frames per journal, at least 2. Half of them are the newest frames, and the
            others are evenly spaced among the earlier ones, starting with the first. Frames larger than
            `FRAME_BYTES` are omitted, except that the latest such dicts are reduced to their numbers.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return self._read_newest(rows, journals, check_whole(most, "most", 2))

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        raise not_supported("checkpoint")

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        raise not_supported("cut_log")

    def _read_newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        return newest_of_each(self, rows, journals, most=most)


def newest_of_each(
    plane: Plane, rows: Mapping[str, int | None], journals: Mapping[str, int], *, most: int
) -> Newest:
    """Emulate `BasePlane.newest` with `get` and `journal_read`, returning the last `most` frames."""
    check_whole(most, "most", 2)
    found = Newest({}, {})
    for id, before in rows.items():
        row = plane.get(id)
        shown = [] if row is None else [item for item in row.items() if item[0] != "lease_expires_at"]
        version = zlib.crc32(repr(shown).encode())
        if version == before:
            continue
        if row is not None and before is None:
            envelope = plane.envelope(id)
            row = {**row, "envelope": small_envelope(envelope or b"")}
        found.rows[id] = version, row
    for id, since in journals.items():
        frames: deque[tuple[int, bytes]] = deque(maxlen=most)
        with contextlib.suppress(WaitTimeout):  # raised after the last available frame
            frames.extend(plane.journal_read(id, since=since, timeout=0))
        if frames:
            found.journals[id] = list(frames)
    return found
