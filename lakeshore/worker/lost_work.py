"""Name the option ``resume`` once a call without it has lost enough work."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.base.text import duration
from lakeshore.operations.frames import frame_in, frames_so_far
from lakeshore.planes.contract import PROGRESS_SUFFIX, Claimed, Plane
from lakeshore.wire import Envelope
from lakeshore.worker.outcome import PROCESS_DIED
from lakeshore.worker.reporting import checkpoints

LEAST_SECONDS: Final = 60
"""The first snapshot would not have come earlier."""
_CANNOT_RESUME: Final = ("ranks", "pooled", "resume")
_ASYNC: Final = re.compile(r"(\s*@.*\n)*\s*async ")


def advice(plane: Plane, claimed: Claimed, envelope: Envelope) -> str:
    """Return a sentence if the previous attempt was lost or stopped after a long time, and otherwise ""."""
    from lakeshore.worker.reporting.earlier_reports import previous_usage  # few jobs run twice

    if not _could_resume(envelope):
        return ""
    usage = previous_usage(plane, claimed.id)
    if usage is None or (usage.seconds or 0) < LEAST_SECONDS or checkpoints.last_attempt(plane, claimed.id):
        return ""
    if _has_raised(plane, claimed) or _was_requeued(plane, claimed):
        return ""
    return (
        f"this job starts again, and has lost at least {duration(usage.seconds or 0)} of work. To continue "
        "after a crash, submit it with --resume, or with resume=True in Python"
    )


def _could_resume(envelope: Envelope) -> bool:
    is_cell = "process" in envelope.cfg or "keep" in envelope.cfg
    is_notebook = str(envelope.fn.get("qualname")).endswith(".ipynb")
    is_async = _ASYNC.match(str(envelope.fn.get("source"))) is not None
    return not (is_cell or is_notebook or is_async or any(name in envelope.fn for name in _CANNOT_RESUME))


def _was_requeued(plane: Plane, claimed: Claimed) -> bool:
    """Return whether the user has asked for this attempt to start afresh."""
    for _, frame in frames_so_far(plane, claimed.id + PROGRESS_SUFFIX):
        return not (frame_in(frame).meta or {}).get("continues", True)
    return False


def _has_raised(plane: Plane, claimed: Claimed) -> bool:
    """Return whether an exception may have ended the previous attempt. The row has only the latest error."""
    row = plane.get(claimed.id)
    error = None if row is None else row["error"]
    return error is not None and not error.startswith((PROCESS_DIED, "TimeoutError"))
