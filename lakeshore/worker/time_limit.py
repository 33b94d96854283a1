"""End a job that has used a whole SLURM allocation without saving any progress.

Shortly before the time limit, `lakeshore.agent.slurm.node` announces it to each worker whose job has had the
whole allocation. A job that has saved progress returns to its queue. Any other job would do the same work
again in every allocation, so it is stopped like a job that exceeds its timeout.
"""

from __future__ import annotations

import contextlib
import math
import time
from pathlib import Path
from typing import Final

from lakeshore.base.text import duration
from lakeshore.errors import DispatchError
from lakeshore.planes.contract import Claimed, Plane

SIGNAL_NAME: Final = "SIGALRM"
"""The signal that announces the limit."""
_FILE: Final = "time-limit"
_EARLY_SHARE: Final = 0.1
_EARLY_SECONDS: Final = 10.0
"""For the longer of these two, a job may still be saving the state from which it has resumed."""


def write(home: Path, seconds: float) -> None:
    """Store the time limit for the workers with this LAKESHORE_HOME, because a signal carries no value."""
    with contextlib.suppress(OSError):  # the error message then lacks the figure
        (home / _FILE).write_text(str(seconds))


def message(home: Path) -> str:
    """Return the error message of a job that would not finish in another allocation."""
    limit = "the time limit"
    with contextlib.suppress(OSError, ValueError):
        limit += f" of {duration(float((home / _FILE).read_text()))}"
    return (
        f"the job reached {limit} of its SLURM allocation without saving any progress, so it would not "
        "finish in another one. Connect again with a higher --time, or let the job save more often. A "
        "`%%lakeshore run` cell, or a function that was submitted with --resume, is saved between statements "
        "and loop iterations, unless its panel names an obstacle. Any other job must call run.checkpoint"
    )


class Saves:
    """Whether one attempt has saved progress.

    A job may save the checkpoint from which it has just resumed. That is no progress. Later in the attempt,
    an equal checkpoint does count, because it may be the name of a file that has changed.
    """

    def __init__(self, plane: Plane, claimed: Claimed) -> None:
        self._plane = plane
        self._claimed = claimed
        self._started_at = time.monotonic()
        self._repeated_at = -math.inf
        self._has_new = False
        self._is_first = True
        self._is_repeat = False

    def note_frames(self, frames: list[bytes]) -> None:
        """Note frames of a checkpoint or a snapshot, before they replace the previous one."""
        if self._is_first:
            self._is_first = False
            self._is_repeat = self._claimed.fence > 1 and frames[0] == self._stored_head()

    def note_stored(self) -> None:
        """Note that a checkpoint or a snapshot is durable."""
        if self._is_repeat:
            self._is_repeat = False
            self._repeated_at = time.monotonic()
        else:
            self._has_new = True

    def has_progress(self) -> bool:
        """Return whether the next attempt would start further on than this one."""
        early = max(_EARLY_SECONDS, _EARLY_SHARE * (time.monotonic() - self._started_at))
        return self._has_new or self._repeated_at > self._started_at + early

    def _stored_head(self) -> bytes | None:
        from lakeshore.worker.reporting import checkpoints  # a new worker starts its child without it

        with contextlib.suppress(DispatchError):
            for _, frame in checkpoints.stored(self._plane, self._claimed.id):
                return frame
        return None
