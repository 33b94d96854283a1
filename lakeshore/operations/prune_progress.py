"""Report the progress of a long prune where no bar can be drawn."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

_SECONDS: Final = 5.0
_JOBS: Final = 10_000


class ProgressLines:
    """Passes a line to `say` after every few seconds, or after many jobs."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say = say
        self._said_at = time.monotonic()
        self._said = 0

    def __call__(self, n_deleted: int) -> None:
        """Take the number of jobs that have been deleted so far."""
        if n_deleted - self._said >= _JOBS or time.monotonic() - self._said_at >= _SECONDS:
            self._say(f"{n_deleted:,} jobs deleted so far")
            self._said_at = time.monotonic()
            self._said = n_deleted
