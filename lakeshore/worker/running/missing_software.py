"""Tell a member what to do if a shared worker lacks their packages, their Python or their permissions."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from lakeshore.planes.personal import own_worker_advice
from lakeshore.worker.outcome import Failed

_SIGNS: Final = re.compile(
    r"\b((ModuleNotFound|Import|Permission)Error|RuntimeMismatch): |This worker has |Permission denied"
)
ON_SHARED_WORKER: Final = "The job ran on a shared worker, without your permissions."


def with_advice(failure: Failed, queue: str) -> Failed:
    """Return the failure of an owner's job on a shared worker, with the command for personal workers."""
    if not _SIGNS.search(f"{failure.type}: {failure.message}"):
        return failure
    advice = f"{ON_SHARED_WORKER} To use your own account and packages, {own_worker_advice(queue)}."
    traceback = failure.traceback and f"{failure.traceback}{advice}\n"
    return replace(failure, message=f"{failure.message.rstrip('.')}. {advice}", traceback=traceback)
