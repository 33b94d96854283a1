"""What panels and status lines say about a job that waits for its turn."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any, Final

from lakeshore.operations.gpus import gpu_wait
from lakeshore.operations.why import IN_LINE, Position, Why, ahead_text
from lakeshore.planes.contract import Plane

_GPUS_SECONDS: Final = 2.0
_REPORTED_WITHIN: Final = 10.0
"""A worker reports within this many seconds of a claim that the job is waiting for GPUs."""


class TurnNotes:
    """The notes of one panel or status line."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._position = Position(plane)
        self._owners: dict[str, str | None] = {}

    def position(self, row: Mapping[str, Any], why: Why, *, even_if_next: bool) -> list[str]:
        """Return the note on how many jobs are ahead, if there is one."""
        ahead = self._position.ahead_of(row["id"]) if why.cause in IN_LINE else None
        if ahead is None or not (ahead or even_if_next):
            return []
        return [ahead_text(ahead)]

    def running(self, row: Mapping[str, Any], why: Why) -> str:
        """Return the note that names the running jobs. It suggests cancelling only the user's own job."""
        first, *others = why.running
        if others or self._owner_of(first) != row.get("owner"):
            return why.text
        text = why.text.replace(f"job {first}", "another job")
        return f"{text}. To stop that job, run %lakeshore cancel {first}"

    def _owner_of(self, id: str) -> str | None:
        if id not in self._owners:
            row = self._plane.get(id)
            self._owners = {id: None if row is None else row.get("owner")}
        return self._owners[id]


class GpuNote:
    """The note for a job that was claimed, but waits until its other GPUs are free."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane
        self._fence: int | None = None
        self._note: str | None = None
        self._claimed_at = self._read_at = math.inf

    def of(self, row: Mapping[str, Any]) -> str | None:
        """Return the note for a running job. The plane is not asked again once the job has started."""
        if not row.get("owner") and "-gpu" not in (row["worker_id"] or ""):
            return None  # nothing suggests shared GPUs, so save the request
        now = time.monotonic()
        if row["fence"] != self._fence:
            self._fence, self._note = row["fence"], None
            self._claimed_at = self._read_at = now
        may_wait = self._note is not None or self._read_at < self._claimed_at + _REPORTED_WITHIN
        if may_wait and now > self._read_at + _GPUS_SECONDS:
            self._read_at = now
            self._note = gpu_wait(self._plane, row)
        return self._note
