"""How a process that has run other jobs asks its worker for a new one, within the same claim."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from lakeshore.errors import TransportError
from lakeshore.worker.outcome import Failed, Outcome, Stopped

if TYPE_CHECKING:
    from lakeshore.worker.heartbeat import RunningJob


class OutdatedProcess(TransportError):
    """Raised before a job starts, in a process that has another version of its modules or settings."""


def asks_for_process(outcome: Outcome) -> bool:
    """Return whether an outcome only says that the job needs another process."""
    return isinstance(outcome, Failed) and outcome.type == OutdatedProcess.__name__


def in_new_process(job: RunningJob, run: Callable[[], Outcome]) -> Outcome:
    """Call `run` for a job that has asked for another process, unless the job has been stopped."""
    earlier, job.cancel = job.cancel, None  # a stop now waits until the new process has the job
    if earlier is None or earlier.reason is None:
        return run()
    job.cancel = earlier
    return Stopped(earlier.reason)
