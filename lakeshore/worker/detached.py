"""Housekeeping of a detached worker: update its record, truncate its log, and decide when to exit."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from lakeshore.base import own_code, posix
from lakeshore.base.locks import Lock
from lakeshore.base.text import duration
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.base import capabilities
from lakeshore.planes.workers import Share
from lakeshore.worker import record

if TYPE_CHECKING:
    from lakeshore.worker.loop import Worker
    from lakeshore.worker.options import Event

LOG_BYTES: Final = 1024 * 1024
"""A log that exceeds this size is truncated to its newer half."""
_LOOK_SECONDS: Final = 0.5
_LAST_SECONDS: Final = 3.0
"""The time that a worker gets to stop its job after its store has disappeared."""

_log = logging.getLogger("lakeshore.daemon")


class Detached:
    """Maintains the locked record of this process, and monitors its worker.

    Raises
    ------
    ValueError
        If the file descriptor does not refer to a worker's record.
    """

    def __init__(self, descriptor: int) -> None:
        found = None
        with contextlib.suppress(OSError):
            os.set_inheritable(descriptor, False)
            found = record.read(descriptor)
        if found is None:
            raise ValueError(
                f"--detached {descriptor}: expected the file descriptor of a worker's lock file. This "
                "option is for internal use. To start a detached worker, run this in a notebook: "
                "%lakeshore worker start QUEUE --detach"
            )
        self._descriptor, self._record, self._starts = descriptor, found, found.starts
        record.write_pid(descriptor, os.getpid())  # in case the process that started this one has died
        self._busy_at = time.monotonic()
        self._worker: Worker | None = None
        self._running: list[str | None] = []
        self._lock = Lock()  # several threads write the record
        self.share = None if found.environment is None else Share(found.environment)

    def begin(self, worker: Worker) -> None:
        """Record that the worker has started, and start monitoring it."""
        self._worker = worker
        self.come_up()
        threading.Thread(target=self._watch, args=(worker,), name="lakeshore-detached", daemon=True).start()

    def come_up(self) -> None:
        """Record that the start has succeeded."""
        self._record.starts = 0
        self._write()

    def fail(self) -> None:
        """Record that the worker exited with an error, which counts as a failed start."""
        self._record.starts = self._starts
        self._write()

    def note(self, event: Event) -> None:
        """Record that a job has started or finished."""
        self._busy_at = time.monotonic()
        self._record.executed += event.kind == "ended"
        with self._lock:
            if event.kind == "started":
                self._running.append(event.id)
            elif event.kind == "ended" and event.id in self._running:
                self._running.remove(event.id)
            self._record.current = next(iter(self._running), None)
        self._note_holders()
        self._write()

    def _note_holders(self) -> bool:
        """Update what the record says about kept processes, and return whether that has changed."""
        holders = [] if self._worker is None else self._worker.holders
        before = replace(self._record)
        # While a cell runs, the time of the previous one stays, so that the record need not be rewritten.
        times = [holder.idle_since or before.held_since or time.time() for holder in holders]
        self._record.held_since = max(times, default=None)
        self._record.holds_gpu = any(holder.uses_gpu for holder in holders)
        return self._record != before

    def give_way(self) -> None:
        """Unlock the record so that another worker can start, because this one takes no more jobs."""
        record.unlock(self._descriptor)

    def end_if_idle(self, worker: Worker) -> None:
        """Drain an automatic worker that has been idle for long enough, and keeps no notebook's process.

        After an upgrade of lakeshore it does not wait, so that the next cell gets a worker with the new code.
        """
        idle = self._record.idle
        if idle is None or worker.holders:
            return
        is_outdated = own_code.is_replaced()
        if not is_outdated and time.monotonic() - self._busy_at < idle:
            return
        # A kernel submits a job and then tries the lock. Unlocking before checking for jobs guarantees that
        # either the kernel gets the lock or this worker sees the job.
        self.give_way()
        is_needed = True
        with contextlib.suppress(PlaneUnavailable):
            is_needed = capabilities(worker.plane).has_jobs_for(worker.id, worker.queue.name)
        if is_needed and not worker.drain_requested and posix.lock_if_free(self._descriptor):
            self._busy_at = time.monotonic()
        else:
            reason = "an upgrade of lakeshore" if is_outdated else f"{duration(idle)} without a job"
            _log.info("exiting after %s", reason)
            worker.drain()

    def _write(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # a full disk must not stop the worker
            found = record.read(self._descriptor)
            # A different start time means that a successor has taken over the record.
            if found is not None and found.started_at == self._record.started_at:
                record.write(self._descriptor, self._record)

    def _watch(self, worker: Worker) -> None:
        while not capabilities(worker.plane).is_gone:
            with contextlib.suppress(OSError):
                cut_log(sys.stderr.fileno())
            if self._note_holders():
                self._write()
            time.sleep(_LOOK_SECONDS)
        _log.warning("exiting, because the SQLite file of %r was deleted or replaced", worker.plane)
        self.give_way()
        worker.drain(at_once=True)
        time.sleep(_LAST_SECONDS)
        os._exit(0)


def cut_log(descriptor: int) -> None:
    """Truncate a log that is too large. Unlike rotation, this keeps all writers' file descriptors valid."""
    size = os.fstat(descriptor).st_size
    if size > LOG_BYTES:
        kept = os.pread(descriptor, LOG_BYTES // 2, size - LOG_BYTES // 2)
        os.ftruncate(descriptor, 0)
        os.write(descriptor, kept.partition(b"\n")[2])
