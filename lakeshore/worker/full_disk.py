"""Recognize a full disk, and let a job wait for space while it keeps its claim and what it has computed."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final, TypeVar

from lakeshore.base.retry import Backoff, poll_until
from lakeshore.base.text import duration, size, timestamp
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.contract import Plane
from lakeshore.worker.heartbeat import RunningJob, retry_while_unavailable

T = TypeVar("T")

_FIRST_PAUSE: Final = 0.25
_LONGEST_PAUSE: Final = 5.0
_PAUSE_FACTOR: Final = 4
"""The least pause, as a multiple of the time of the failed attempt, which may have sent gigabytes."""
_CHECK_SECONDS: Final = 0.05

_log = logging.getLogger("lakeshore.worker")


class NoSpace(DispatchError):
    """Data was not stored, but it may be once the user has freed some space."""


def retry_unless_full(
    plane: Plane, id: str, write: Callable[[], T], what: str, give_up_reason: Callable[[], str | None]
) -> T:
    """Call `write` like `retry_while_unavailable`, but raise `NoSpace` if the job `id` can still be read.

    A plane that can be read but not written counts as full. This holds for servers of all releases.
    """

    def attempt() -> T:
        with contextlib.suppress(PlaneUnavailable):
            return write()
        plane.get(id)  # raises if the plane is also unavailable for reads
        try:
            return write()
        except PlaneUnavailable as exc:
            raise NoSpace(str(exc)) from exc

    return retry_while_unavailable(attempt, what, give_up_reason)


class SpaceWait:
    """One wait of a job for disk space. The heartbeat renews the job's lease meanwhile.

    Parameters
    ----------
    seconds : float
        The time after which the job gives up.
    report : callable
        Receives the sentence that tells the user about the wait, and None when the wait has ended.
    """

    def __init__(self, job: RunningJob, seconds: float, report: Callable[[str | None], object]) -> None:
        self._job = job
        self._report = report
        self._backoff = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE, seconds=seconds)
        self._until = timestamp(time.time() + seconds)
        self._limit = duration(seconds)
        self._reported_bytes: int | None = None
        self._began_at = time.monotonic()
        self._tried_at = self._began_at
        # A timeout limits the job's work, and must not discard the result of work that was done in time.
        self._deadline = job.deadline
        job.deadline = math.inf

    def pause(self, needed_bytes: int, problem: str) -> bool:
        """Sleep until the next attempt. Return False if the time is over, or if the job has been stopped."""
        if self._job.stopped_at or self._backoff.seconds_left <= 0:
            return False
        if needed_bytes != self._reported_bytes:
            self._reported_bytes = needed_bytes
            text = (
                f"the job needs {size(needed_bytes)} of free disk space to store its results. Its worker "
                f"keeps them and retries for {self._limit}, until {self._until}. The error was: {problem}"
            )
            _log.warning("job %s: %s", self._job.claimed.id, text)
            self._report(text)
        seconds = max(self._backoff.next_pause(), _PAUSE_FACTOR * (time.monotonic() - self._tried_at))
        self._tried_at = time.monotonic() + min(seconds, self._backoff.seconds_left)
        poll_until(lambda: bool(self._job.stopped_at), self._tried_at, _CHECK_SECONDS)
        return not self._job.stopped_at

    def end(self) -> None:
        """Let the job's timeout run again, and withdraw the report."""
        self._job.deadline = self._deadline + time.monotonic() - self._began_at
        if self._reported_bytes is not None:
            self._report(None)
