"""Read the row and all journals of one job with one request, because a control plane may be far away."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, cast

from lakeshore.errors import PlaneUnavailable, WaitTimeout
from lakeshore.notebook.panels.frame_buffer import FrameBuffer
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import LOG_SUFFIX, PROGRESS_SUFFIX, VARIABLES_SUFFIX, JobRow, Plane, linked
from lakeshore.planes.remote import RemotePlane
from lakeshore.states import TERMINAL, State

_ROW_SECONDS: Final = 1.0
"""How often an unchanged row is requested again. A renewed lease does not change its version."""
_BACKLOG_BYTES: Final = 128 * 1024
_BACKLOG_FRAMES: Final = 1000
"""A response has only a part of a long journal. After this much, the rest is streamed, which is faster."""


@dataclass(slots=True)
class _Journal(FrameBuffer):
    """The unread frames. If it `is_behind`, further frames are read from the plane itself."""

    is_behind: bool = False

    def restart(self, cursor: int) -> None:
        self.is_behind = True
        self.is_finished = False
        self.frames.clear()
        self.size_bytes = 0
        self.cursor = cursor


class JobReader:
    """Stands in for a plane in the readers of one job.

    A read that waits for a journal also brings the row and the other journals up to date. Reads that do not
    wait return what it has brought.
    """

    def __init__(self, plane: Plane, watched: RemotePlane, id: str) -> None:
        self._plane = plane
        self._watched = watched
        self._id = id
        suffixes = (LOG_SUFFIX, PROGRESS_SUFFIX, VARIABLES_SUFFIX, "")
        self._journals = {id + suffix: _Journal() for suffix in suffixes}
        self._row: JobRow | None = None
        self._version: int | None = None
        self._row_at = -math.inf
        self._fence = 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plane, name)

    def get(self, inv_id: str) -> JobRow | None:
        """Return the job's row as of the last request."""
        assert inv_id == self._id
        while self._version is None:  # a full response omits the row
            self._request(0.0)
        return self._row

    def journal_read(self, inv_id: str, *, since: int, timeout: float) -> Iterator[tuple[int, bytes]]:
        """Yield the frames after `since`. Raise `WaitTimeout` after them, unless the job has finished."""
        journal = self._journals[inv_id]
        if since != journal.cursor:
            journal.restart(since)
        is_complete = journal.is_finished and self._state() in TERMINAL
        if timeout and not (journal.frames or journal.is_behind or is_complete):
            self._request(timeout)
        state = self._state()
        while journal.frames:
            seq, frame = journal.pop()
            yield seq, linked(self._plane, frame)
        has_ended = state in TERMINAL
        is_incomplete = not journal.is_finished and (journal.is_behind or has_ended)
        is_still_written = state == State.CANCELLED and inv_id.endswith(VARIABLES_SUFFIX)
        if is_incomplete or is_still_written:
            yield from self._stream(inv_id, journal)
        journal.is_behind = False
        if not (has_ended and journal.is_finished):
            raise WaitTimeout(f"job {self._id!r} has no new output yet")

    def _state(self) -> str | None:
        row = self.get(self._id)
        return None if row is None else row["state"]

    def _stream(self, name: str, journal: _Journal) -> Iterator[tuple[int, bytes]]:
        journal.restart(journal.cursor)
        with contextlib.suppress(WaitTimeout):
            for seq, frame in self._plane.journal_read(name, since=journal.cursor, timeout=0):
                journal.cursor = seq
                yield seq, frame
            journal.is_finished = True

    def _request(self, hold: float) -> None:
        """Wait up to `hold` seconds for any change, and record it."""
        cursors = {
            name: journal.position for name, journal in self._journals.items() if not journal.is_behind
        }
        is_recent = time.monotonic() < self._row_at + _ROW_SECONDS
        try:
            news = self._watched.look(cursors, {self._id: self._version if is_recent else None}, hold=hold)
        except PlaneUnavailable:
            self._version = None  # the old row must not hide the outage
            raise
        for name, (frames, is_finished) in news.journals.items():
            self._journals[name].add(frames, is_finished)
            n_bytes = sum(len(frame) for _, frame in frames)
            self._journals[name].is_behind = n_bytes >= _BACKLOG_BYTES or len(frames) >= _BACKLOG_FRAMES
        if self._id in news.rows:
            self._take_row(*news.rows[self._id])

    def _take_row(self, version: int, row: JobRow | None) -> None:
        if row is not None and row["fence"] > self._fence:  # a new attempt may have replaced unread frames
            for journal in self._journals.values():
                journal.restart(journal.cursor)
            self._fence = row["fence"]
        self._row = row
        self._version = version
        self._row_at = time.monotonic()


def job_reader(plane: Plane, id: str, *, watched: Plane) -> Plane:
    """Return what the readers of a job should read. `watched` is `plane` with the timeout for an outage."""
    remote = capabilities(watched).remote
    if remote is None:
        return plane
    return cast(Plane, JobReader(plane, remote, id))
