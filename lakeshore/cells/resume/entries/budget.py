"""`Budget`: limit the time that the checks of a library's calls take, which may be short and frequent."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from lakeshore.tracking import accesses

_FREE_SECONDS: Final = 0.05
_SHARE: Final = 0.005
"""The checks for the calls of one statement may take this long, and beyond that, this part of the time."""


@dataclass(slots=True)
class Budget:
    """The processor time that the checks for one statement have taken. The first ones also import modules."""

    since: float = field(default_factory=time.monotonic)
    spent: float = 0.0
    n_calls: int = 0
    is_refused: bool = False

    @property
    def has_time(self) -> bool:
        """Whether the next call may be checked."""
        return self.spent <= _FREE_SECONDS + _SHARE * (time.monotonic() - self.since)

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        """Count the time of the block, and hide its accesses to files."""
        began = time.thread_time()
        try:
            with accesses.unobserved():
                yield
        finally:
            self.spent += time.thread_time() - began if self.n_calls > 1 else 0.0
