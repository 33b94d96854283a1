"""Tells the user what to do if a job has failed because its worker runs it outside the main thread."""

from __future__ import annotations

import re
import threading
from dataclasses import replace
from typing import Final

from lakeshore.worker.outcome import Failed

_NEEDS_MAIN_THREAD: Final = re.compile(
    r"^[\w.| ]+: .*(main[ _-]thread|no current event loop in thread)", re.IGNORECASE | re.MULTILINE
)
"""Matches the line of an exception, also that of a cause. Each library words this error in its own way."""
_IN_OWN_THREAD: Final = re.compile(r'(futures.thread|multiprocessing.pool)\.py", line \d+, in (run|worker)\b')
"""Matches the traceback of an error from a thread that the job has started, which any worker would give."""


def with_advice(failure: Failed, queue: str) -> Failed:
    """Return the failure of a job on the calling thread, with the fix if the job needs the main thread."""
    if failure.refused or threading.current_thread() is threading.main_thread():
        return failure
    text = failure.traceback or f"{failure.type}: {failure.message}"
    if not _NEEDS_MAIN_THREAD.search(text) or _IN_OWN_THREAD.search(text):
        return failure
    advice = (
        "The job needs the main thread, but its worker runs jobs on another thread. Stop that worker, and "
        f"start one with a process of its own. In a notebook, run `%lakeshore worker stop {queue}` and "
        f"`%lakeshore worker start {queue} --process`. Then submit the job again."
    )
    traceback = failure.traceback and f"{failure.traceback}{advice}\n"
    return replace(failure, message=f"{failure.message.rstrip('.')}. {advice}", traceback=traceback)
