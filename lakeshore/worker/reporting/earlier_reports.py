"""Reads what earlier attempts of a job wrote to its progress journal."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from lakeshore.errors import DispatchError, WaitTimeout
from lakeshore.metrics.reports import Reported
from lakeshore.metrics.usage import Usage
from lakeshore.operations.frames import frames_so_far, starts_attempt, value_in
from lakeshore.planes.contract import PROGRESS_SUFFIX, Plane


def earlier_reports(plane: Plane, id: str, since: int = 0) -> Iterator[Any]:
    """Yield the values after the frame `since`, of all attempts, with None at the start of each attempt."""
    for _, frame in frames_so_far(plane, id + PROGRESS_SUFFIX, since):
        yield None if starts_attempt(frame) else value_in(frame) or {}


def previous_usage(plane: Plane, id: str) -> Usage | None:
    """Return the last resource use of the attempt before the one that has just been claimed."""
    reported = Reported()
    with suppress(DispatchError, WaitTimeout):
        for seq, frame in plane.journal_read(id + PROGRESS_SUFFIX, timeout=0):
            if starts_attempt(frame) and seq:
                reported.take(next(earlier_reports(plane, id, max(0, seq - 2)), None))
            break
    return reported.usage
