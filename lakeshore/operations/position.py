"""Say how many jobs are ahead of a waiting job."""

from __future__ import annotations

import math
import time
from typing import Final

from lakeshore.errors import NotSupported, UnknownInvocation
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane

IN_LINE: Final = ("turn", "gpu", "limit", "rate", "paused", "no_worker", "own_workers", "allocation")
"""The causes of `Why` for which a job's position tells the user something."""
_PAUSE_FACTOR: Final = 50
"""A count is reused for this many times as long as it took, so that a long queue is counted less often."""
_LONGEST_PAUSE: Final = 15.0


def ahead_text(ahead: int) -> str:
    """Return the sentence for a number of jobs that are ahead."""
    jobs = {0: "no job is", 1: "1 job is"}.get(ahead, f"{ahead:,} jobs are")
    return f"{jobs} ahead in the queue"


class Position:
    """Counts the jobs that are ahead of a waiting job, for a caller that asks repeatedly."""

    def __init__(self, plane: Plane) -> None:
        # The plane lacks this method if lakeshore was upgraded while this process was running.
        self._count = getattr(capabilities(plane), "jobs_ahead", None)
        self._ahead: int | None = None
        self._valid_until = -math.inf

    def ahead_of(self, id: str) -> int | None:
        """Return a recent count, or None if the plane cannot tell. A sweep passes its next job."""
        began = time.monotonic()
        if self._count is None or began < self._valid_until:
            return self._ahead
        try:
            self._ahead = self._count(id)
        except NotSupported:
            self._count = self._ahead = None
        except UnknownInvocation:  # the job has just been deleted
            self._ahead = None
        now = time.monotonic()
        self._valid_until = now + min(_PAUSE_FACTOR * (now - began), _LONGEST_PAUSE)
        return self._ahead
