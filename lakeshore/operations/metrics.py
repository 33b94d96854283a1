"""Reads the curves, the progress and the resource use of one job."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Any, Final

from lakeshore import wire
from lakeshore.metrics.numbers import MAX_POINTS, Metric, Progress, Yielded, add_numbers
from lakeshore.metrics.reports import Reported
from lakeshore.operations.frames import BEGIN, VALUE, frames_so_far, newest_of, starts_attempt, value_in
from lakeshore.planes.contract import PROGRESS_SUFFIX, Plane

_LAST_FRAMES: Final = 8


class JobMetrics:
    """Follows the metrics of a job's latest attempt. It reads no log, and unpickles nothing.

    Parameters
    ----------
    limit : int
        The maximum number of points of a curve.
    reads_scalars : bool
        Whether numbers that are yielded outside a dict form the curve ``value``.

    Attributes
    ----------
    reported : Reported
        What the present attempt has reported, such as its goals and its resource use.
    is_behind : bool
        Whether the last poll ran out of time before the newest frame.
    """

    def __init__(
        self, plane: Plane, id: str, *, limit: int = MAX_POINTS, reads_scalars: bool = False
    ) -> None:
        self._plane, self._id = plane, id
        self._limit = limit
        self._reads_scalars = reads_scalars
        self._claim = (0, 0)
        self.is_behind = False
        self._restart()

    def _restart(self) -> None:
        self._cursors = {"": -1, PROGRESS_SUFFIX: -1}
        self.reported = Reported(limit=self._limit)
        self._forget_yielded()

    def _forget_yielded(self) -> None:
        self._yielded = Yielded()
        self._n_values = 0

    @property
    def curves(self) -> dict[str, Metric]:
        """The yielded, logged and captured metrics, by key."""
        return self.reported.with_yielded(self._yielded.metrics)

    @property
    def progress(self) -> Progress | None:
        """The latest progress. It is meaningful only while the job is running."""
        return self.reported.progress_or(self._yielded.progress)

    @property
    def hint(self) -> str | None:
        """If the job prints numbers but has no curve, why that is and what to change."""
        return None if self._yielded.metrics else self.reported.hint

    def poll(self, seconds: float = math.inf) -> bool:
        """Read whatever is new for about `seconds` at most, and return whether there was anything."""
        row = self._plane.get(self._id)
        claim = (0, 0) if row is None else (row["attempt"], row["fence"])
        is_restarted = claim != self._claim
        if is_restarted:  # a requeue leaves no frame, and a resume replaces frames
            self._claim = claim
            self._restart()
        before, deadline, self.is_behind = dict(self._cursors), time.monotonic() + seconds, False
        for frame in self._frames(PROGRESS_SUFFIX, deadline):
            if starts_attempt(frame):
                self.reported = Reported(limit=self._limit)
            else:
                self.reported.take(value_in(frame))
        for frame in self._frames("", deadline):
            if starts_attempt(frame):
                self._forget_yielded()
            elif frame.startswith((VALUE, BEGIN)):
                self._take_value(value_in(frame))
        return is_restarted or before != self._cursors

    def _frames(self, suffix: str, deadline: float) -> Iterator[bytes]:
        began = time.monotonic()
        frames = frames_so_far(self._plane, self._id + suffix, self._cursors[suffix])
        for n, (seq, frame) in enumerate(frames, 1):
            if n == 1:  # the round trip to a control plane does not count
                deadline += time.monotonic() - began
            self._cursors[suffix] = seq
            yield frame
            if n % 1024 == 0 and time.monotonic() >= deadline:
                self.is_behind = True
                return

    def _take_value(self, value: Any) -> None:
        if type(value) in (wire.Pickled, wire.Stored):
            value = value.numbers
        if type(value) is dict:
            self._yielded.take(value, self._n_values, self._limit)
        elif self._reads_scalars:
            add_numbers(self._yielded.metrics, {"value": value}, self._n_values, "", self._limit)
        self._n_values += 1


def status_of(plane: Plane, id: str) -> Reported:
    """Return a job's latest reported progress and its resource use, from the last frames of its journal."""
    journal, reported = id + PROGRESS_SUFFIX, Reported(is_coarse=True)
    for _, frame in newest_of(plane, {}, {journal: -1}, most=_LAST_FRAMES).journals.get(journal, ()):
        reported.take(value_in(frame))
    return reported
