"""Explain why a cancelled job still occupies its thread. Its log is closed, so the notebook has to say it."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Final

from lakeshore.base.retry import poll_until
from lakeshore.base.short_ids import shorten_ids
from lakeshore.notebook.disturbances.parties import remedy
from lakeshore.notebook.disturbances.watch import WATCH

_PATIENCE_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.02


def _note(id: str) -> str:
    return (
        f"job {shorten_ids(id)} has not stopped yet. A thread cannot stop during a blocking call, and takes "
        f"no other job until that call returns. {remedy()}"
    )


def wait_for_threads(cancelled: Collection[str]) -> list[str]:
    """Wait briefly for those jobs that run on this kernel's threads. Return a note for each that remains."""

    def remaining() -> list[str]:
        return [call.id for call in WATCH.calls() if call.id in cancelled]

    poll_until(lambda: not remaining(), time.monotonic() + _PATIENCE_SECONDS, _POLL_SECONDS)
    return [_note(id) for id in remaining()]


class StopTimer:
    """Notices, when it is asked repeatedly, that a worker's job does not stop."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def note(self, id: str | None) -> str:
        """Return the note for the worker's current job, or an empty string."""
        now = time.monotonic()
        stopping = (call.id for call in WATCH.calls() if call.is_stopping())
        self._since = {each: self._since.get(each, now) for each in stopping}
        if id is not None and now > self._since.get(id, now) + _PATIENCE_SECONDS:
            return _note(id)
        return ""
