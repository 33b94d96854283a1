"""Keep the child process that runs a kernel's cells, with its imports and objects, and end it in time.

The process ends when its kernel does, when it is released, and when another job needs the worker. After the
hold time it drops the objects, and stays only if it has no GPU and its kernel is known to be alive.
"""

from __future__ import annotations

import contextlib
import logging
import math
import socket
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from lakeshore import settings
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError, NotSupported, WaitTimeout
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.holders import NOTICED_SECONDS, Holder
from lakeshore.planes.schedules import NOTICE
from lakeshore.planes.workers import has_died, is_traceable
from lakeshore.wire.origin import has_own_process
from lakeshore.worker.children import gpu_use

if TYPE_CHECKING:
    from lakeshore.wire import Envelope
    from lakeshore.wire.job_config import JobConfig
    from lakeshore.worker.children.child_process import ChildProcess

HOLD_SECONDS: Final = 600.0
"""The default of LAKESHORE_HOLD: how long an idle notebook's objects stay on a worker that others share."""
BESIDE_SECONDS = 30.0
"""How long other jobs may run beside a kept process that has no GPU, before they get its memory too."""
LOOK_SECONDS = 0.5
_PLANE_SECONDS: Final = 3.0

_log = logging.getLogger("lakeshore.worker")


def hold_seconds() -> float:
    """Return how long a worker keeps objects that no job uses."""
    try:
        hold = settings.read().hold
    except ValueError:  # a job has left an invalid setting in this process
        hold = None
    return HOLD_SECONDS if hold is None else hold


def deletions_topic(job: str) -> str:
    """Return the topic on which a kernel reports what it has deleted since the job of its last cell."""
    return f"lakeshore.deletions.{job}"


class Holdings(NamedTuple):
    """What a child reports about itself after a cell."""

    has_objects: bool
    uses_gpu: bool


@dataclass(slots=True)
class _Kept:
    """A kept process. Its times are monotonic.

    Attributes
    ----------
    kernel : str or None
        The `traceable_id` of the kernel, if this machine can see whether it is alive.
    known_at : float
        When all claims know of this holder.
    idle_at : float
        When the last cell finished. It is infinite while a cell runs.
    beside_at : float
        When the slot began to run other jobs without a pause. It is infinite while the slot runs none.
    is_searched : bool
        Whether the processes that it started have been searched for GPUs since the last cell.
    is_reported : bool
        Whether the plane accepts reports of holders.
    topic, cursor
        The `deletions_topic` of the last cell, and the number of the last report that the process has got.
    """

    child: ChildProcess
    holder: Holder
    kernel: str | None
    known_at: float = 0.0
    idle_at: float = math.inf
    beside_at: float = math.inf
    is_searched: bool = False
    is_reported: bool = True
    topic: str = ""
    cursor: int = -1

    def uses_gpu(self) -> bool:
        if not self.is_searched and not self.holder.uses_gpu:
            self.holder = self.holder._replace(uses_gpu=gpu_use.is_used_under(self.child.pid))
        self.is_searched = True
        return self.holder.uses_gpu


class Keeper:
    """Keeps one kernel's process for a slot, and reports it to the plane.

    The slot's thread calls the methods. While a process is kept, a thread renews the report and decides when
    to end the process. It never does so while a cell runs.
    """

    def __init__(self, plane: Plane, queue: str, worker_id: str, *, is_automatic: bool) -> None:
        own = capabilities(plane)
        self._plane = own if own.remote is None else capabilities(own.remote.with_timeout(_PLANE_SECONDS))
        self._queue = queue
        self.worker_id = worker_id
        self._hold = hold_seconds()
        # The automatic worker of a local file is the user's own, like the kernel itself.
        self._lasts_with_kernel = settings.read().hold is None and is_automatic and own.path is not None
        self._lock = Lock()  # also held while a process ends, so that the next job finds its memory free
        self._kept: _Kept | None = None

    @property
    def holder(self) -> Holder | None:
        """The description of the kept process, or None. Any thread may read it."""
        kept = self._kept
        return None if kept is None else kept.holder

    def resume(self, process: str) -> ChildProcess | None:
        """Return the kept process for the next cell of a kernel. If it cannot run that cell, end it."""
        with self._lock:
            kept = self._kept
            if kept is None:
                return None
            if kept.holder.process != process or not kept.child.alive():
                self._end(kept, "a cell needs a new process")
                return None
            kept.holder = kept.holder._replace(idle_since=None)
            self._report(kept)
            if kept.holder.is_released:
                self._end(kept, "it was released")
                return None
            kept.idle_at = kept.beside_at = math.inf
            return kept.child

    def begin(self, child: ChildProcess, cfg: JobConfig) -> None:
        """Keep a new process, which is about to run its first cell."""
        kernel = cfg.get("kernel")
        if not isinstance(kernel, str) or not is_traceable(kernel):
            kernel = None
        host = socket.gethostname()
        process = str(cfg["process"])
        holder = Holder(self.worker_id, self._queue, host, process, child.pid, n_slots=settings.slots())
        kept = _Kept(child, holder, kernel)
        with self._lock:
            self._kept = kept
            self._report(kept)
        kept.known_at = time.monotonic() + NOTICED_SECONDS
        threading.Thread(target=self._watch, args=(kept,), name="lakeshore-keeper", daemon=True).start()

    def rest(self, holdings: Holdings, job: str) -> None:
        """Record that the cell has finished, and that its process may run another."""
        kept = self._kept
        assert kept is not None
        # The kernel may submit its next cell at once. Starting a process almost always takes long enough.
        time.sleep(max(0.0, kept.known_at - time.monotonic()))
        with self._lock:
            uses_gpu = holdings.uses_gpu or kept.holder.uses_gpu
            kept.holder = kept.holder._replace(
                idle_since=time.time(), has_objects=holdings.has_objects, uses_gpu=uses_gpu
            )
            kept.idle_at = time.monotonic()
            kept.is_searched = False
            kept.topic = deletions_topic(job)
            kept.cursor = -1
            self._report(kept)

    def make_room(self, envelope: Envelope) -> None:
        """Prepare for a job. Nothing tells whether a function needs the GPU, so every function gets it."""
        is_run_cell = "process" in envelope.cfg and not has_own_process(envelope.cfg)
        if self._kept is None or is_run_cell or envelope.fn.get("kind") == NOTICE:
            return
        with self._lock:
            kept = self._kept
            if kept is None:
                return
            if kept.uses_gpu():
                self._end(kept, "another job may need its GPU")
            else:
                kept.beside_at = min(kept.beside_at, time.monotonic())

    def note_idle(self) -> None:
        """Record that the slot has found no job."""
        kept = self._kept
        if kept is not None:
            kept.beside_at = math.inf

    def end(self, reason: str) -> None:
        """End the kept process, if there is one."""
        with self._lock:
            if self._kept is not None:
                self._end(self._kept, reason)

    def _watch(self, kept: _Kept) -> None:
        while True:
            time.sleep(LOOK_SECONDS)
            with self._lock:
                if self._kept is not kept:
                    return
                self._report(kept)
                is_running_cell = kept.idle_at == math.inf
                if not is_running_cell:
                    self._look_after(kept)

    def _look_after(self, kept: _Kept) -> None:
        """End an idle process, or make it drop its objects, if it is time to."""
        kept.child.discard_output()
        uses_gpu = kept.uses_gpu()
        if uses_gpu:
            self._forward_deletions(kept)
        now = time.monotonic()
        if not kept.child.alive():
            self._end(kept, "it has exited")
        elif kept.holder.is_released:
            self._end(kept, "it was released")
        elif kept.kernel is not None and has_died(kept.kernel):
            self._end(kept, "its kernel has ended")
        elif kept.kernel is not None and self._lasts_with_kernel:
            return
        elif now >= kept.beside_at + BESIDE_SECONDS:
            self._end(kept, "other jobs need the worker")
        elif now >= kept.idle_at + self._hold:
            may_stay = kept.kernel is not None and not uses_gpu
            if not (may_stay and self._drop_objects(kept)):
                self._end(kept, "it has been idle for the hold time")

    def _forward_deletions(self, kept: _Kept) -> None:
        with contextlib.suppress(WaitTimeout, DispatchError):
            for seq, report in self._plane.journal_read(kept.topic, since=kept.cursor, timeout=0):
                kept.cursor = seq
                kept.child.send("deleted", report)

    def _drop_objects(self, kept: _Kept) -> bool:
        """Make the process drop its objects, if it has any. Return whether it can run further cells."""
        if not kept.holder.has_objects:
            return True
        kept.holder = kept.holder._replace(has_objects=False)
        return kept.child.drop_objects()

    def _end(self, kept: _Kept, reason: str) -> None:
        _log.info("ending the process %d of a notebook, because %s", kept.child.pid, reason)
        kept.child.end()
        if kept.is_reported:
            with contextlib.suppress(DispatchError):  # the record expires instead
                self._plane.forget_holder(self._queue, self.worker_id)
        self._kept = None

    def _report(self, kept: _Kept) -> None:
        """Renew the plane's record of the process, and learn whether it has been released."""
        if not kept.is_reported:
            return
        try:
            if self._plane.report_holder(kept.holder):
                kept.holder = kept.holder._replace(is_released=True)
        except NotSupported:  # a legacy control plane, which gives cells to any worker
            kept.is_reported = False
        except DispatchError as exc:
            _log.debug("could not report the kept process, will retry: %s", exc)
