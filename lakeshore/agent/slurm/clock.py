"""A clock that stands still while an allocation is suspended, as the allocation's time limit does."""

from __future__ import annotations

import threading
import time
from typing import Final

from lakeshore.base.locks import Lock

_TICK_SECONDS: Final = 0.5
_GAP_SECONDS: Final = 3.0
"""If the clock was not read for this long, the process was stopped. SIGSTOP cannot be handled."""


class Clock:
    """The seconds for which this process has been allowed to run."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._seconds = 0.0
        self._read_at = time.monotonic()
        threading.Thread(target=self._tick, name="lakeshore-clock", daemon=True).start()

    def now(self) -> float:
        """Return the clock's time."""
        with self._lock:
            before = self._read_at
            self._read_at = time.monotonic()
            if self._read_at - before < _GAP_SECONDS:
                self._seconds += self._read_at - before
            return self._seconds

    def _tick(self) -> None:
        while True:
            time.sleep(_TICK_SECONDS)
            self.now()
