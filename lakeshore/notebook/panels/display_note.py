"""What the panel of a sweep says about the displays of its jobs, for which its table has no room."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.notebook.panels.reader import Cursor
from lakeshore.operations.sweep import SweepJob
from lakeshore.planes.contract import LOG_SUFFIX, Plane

_READ_SECONDS: Final = 5.0
_LONGEST_READ_SECONDS: Final = 0.1


class DisplayNote:
    """Reads the log of the first job that has started, since all jobs of a sweep run the same code."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._id = ""
        self._log: Cursor | None = None
        self._read_at = -math.inf
        self._has_displays = False

    def notes(self, jobs: Sequence[SweepJob], *, has_ended: bool) -> list[str]:
        """Return the note if that job has a rich display."""
        if self._log is None:
            self._id = next((job.id for job in jobs if job.row is not None and job.row["fence"]), "")
            self._log = Cursor(self._plane, self._id + LOG_SUFFIX) if self._id else None
        is_due = has_ended or time.monotonic() >= self._read_at + _READ_SECONDS
        if self._log is not None and is_due and not (self._has_displays or self._log.finished):
            self._read_at = time.monotonic()
            events = self._log.read(self._read_at + _LONGEST_READ_SECONDS)
            self._has_displays = any(_is_rich(getattr(event, "value", None)) for event in events)
        if not self._has_displays:
            return []
        return [
            f"to see the figures and displays of one job, run `%lakeshore stream {shorten_ids(self._id)}`"
        ]


def _is_rich(item: object) -> bool:
    match item:
        case {"display": dict(data)}:
            return bool(data.keys() - {"text/plain"})
    return False
