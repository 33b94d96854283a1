"""`WorkerThread` runs a worker in a daemon thread, so that one process can both submit and run jobs.

It installs no signal handlers, and does not keep the interpreter from exiting.
"""

from __future__ import annotations

import atexit
import logging
import threading
import time
import weakref
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from lakeshore.base import hooks, posix
from lakeshore.planes.workers import Share
from lakeshore.worker.loop import Worker
from lakeshore.worker.options import WorkerOptions
from lakeshore.worker.os_process import shell

if TYPE_CHECKING:
    from lakeshore.queues.sync import SyncQueue

STOP_WAIT: Final = 10.0
"""The default timeout of `WorkerThread.stop`, in seconds."""
STUCK_AFTER: Final = 2.0
"""Seconds after which a stopped job that is still running is assumed to be blocked in C code."""
EXIT_WAIT: Final = 1.0
"""Seconds to wait for a stopped job at interpreter exit, before the job is released anyway."""

_JOIN_EVERY: Final = 0.1
_HEAD_START: Final = 0.1
_log = logging.getLogger("lakeshore.worker")


class WorkerThread:
    """A worker that runs in a thread of this process.

    Parameters
    ----------
    q : SyncQueue
        The queue to take jobs from.
    **options
        Any option of `run_worker` except `once`.

    Examples
    --------
    >>> from lakeshore import Dispatch, SyncQueue, WorkerThread, thunk
    >>> q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    >>> with WorkerThread(q) as worker:
    ...     q.call(thunk(pow, 2, 10))
    1024
    """

    def __init__(self, q: SyncQueue, **options: Any) -> None:
        if options.pop("once", False):
            raise ValueError(
                "a worker thread does not support the `once` option. Use run_worker(q, once=True)."
            )
        unknown = set(options) - set(WorkerOptions.__slots__)
        if unknown:
            raise ValueError(
                f"unknown worker option {min(unknown)!r}. Valid options: "
                f"{', '.join(sorted(WorkerOptions.__slots__))}."
            )
        self._worker = Worker(q, WorkerOptions.checked(**options), share=self._share())
        self._thread = threading.Thread(target=self._run, name=f"lakeshore-worker-{q.name}", daemon=True)
        self._stop_called = False
        self._holders = 1
        self.error: BaseException | None = None

    def _share(self) -> Share | None:
        """Return the part of the queue's jobs that the worker accepts, or None for the default."""
        return None

    def __repr__(self) -> str:
        return f"<WorkerThread {self.queue!r} {self.state}, {self.executed} executed>"

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._worker.queue.name

    @property
    def worker_id(self) -> str:
        """The id that the worker uses to claim jobs."""
        return self._worker.id

    @property
    def running(self) -> bool:
        """Whether the thread is alive. This is also true while it is `stopping`."""
        return self._thread.is_alive()

    @property
    def stopping(self) -> bool:
        """Whether `stop` has been called and the worker is still finishing its last job."""
        return self._stop_called and self.running

    @property
    def state(self) -> Literal["running", "stopping", "stopped"]:
        """The worker's state. It is also "stopped" before `start` is called."""
        return "stopping" if self.stopping else "running" if self.running else "stopped"

    @property
    def executed(self) -> int:
        """The number of jobs run so far."""
        return self._worker.executed

    @property
    def current(self) -> str | None:
        """The id of the running job, or None. If several jobs are running, the first slot's job."""
        return next((job.claimed.id for job in self._worker.running), None)

    def start(self) -> Self:
        """Start the worker. Calling this again has no effect."""
        if self._thread.ident is None:
            _running.add(self)
            self._thread.start()
            if shell() is not None:  # its spare then starts while the cell goes on, instead of after that
                self._worker.has_runner.wait(_HEAD_START)
        return self

    def stop(self, drain: bool = True, timeout: float | None = None) -> bool:
        """Stop taking new jobs, and wait for the running jobs to finish.

        Parameters
        ----------
        drain : bool
            If True, running jobs get `grace` seconds to finish. If False, they are released immediately.
        timeout : float, optional
            The maximum time to wait, in seconds. Defaults to 10. The call returns earlier if a job is stuck.

        Returns
        -------
        bool
            Whether the worker has stopped. If False, it is `stopping`, and stops when its last job finishes.
            A job that is still running after `grace` seconds is stopped and released. If its function is
            blocked in C code, the thread stays alive, but you can start another worker in the meantime.
        """
        self._stop_called = True
        self._worker.drain(at_once=not drain)
        if self._thread.ident is None or self._thread is threading.current_thread():
            return not self.running
        until = time.monotonic() + (STOP_WAIT if timeout is None else timeout)
        while self.running and (left := until - time.monotonic()) > 0 and not self._stuck():
            self._thread.join(min(left, _JOIN_EVERY))
        return not self.running

    def _stuck(self) -> bool:
        """Return whether all running jobs have been asked to stop, but have not stopped."""
        jobs = self._worker.running
        before = time.monotonic() - STUCK_AFTER
        return bool(jobs) and all(
            job.released or (job.reason in ("cancelled", "lost") and job.stopped_at < before) for job in jobs
        )

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._holders -= 1
        if self._holders > 0:  # another cell uses it too
            return
        drain = kind is None
        self.stop(drain, timeout=(self._worker.options.grace if drain else 0.0) + 7.0)

    def _run(self) -> None:
        try:
            self._worker.run()
        except BaseException as exc:  # noqa: BLE001 - stored in `error`, because a thread has no caller
            self.error = exc
            _log.error("the worker of queue %r stopped: %s: %s", self.queue, type(exc).__name__, exc)
        finally:
            _running.discard(self)

    def _is_like(self, other: WorkerThread) -> bool:
        mine, theirs = self._worker.queue, other._worker.queue
        same_queue = (mine.name, mine.kind, mine.temperature) == (
            theirs.name,
            theirs.kind,
            theirs.temperature,
        )
        return same_queue and mine.plane is theirs.plane and self._worker.options == other._worker.options

    def _ipython_display_(self) -> None:
        slots = self._worker.options.concurrency
        kind = "thread" if slots == 1 else f"{slots} threads"
        hooks.show_worker(self, plane=self._worker.plane, kind=kind)


def start_worker(q: SyncQueue, **options: Any) -> WorkerThread:
    """Start a worker thread. This implements `q.worker()`.

    In a notebook, repeating the call with the same arguments returns the running worker, so that rerunning a
    cell does not start another one. A ``with`` block then stops the worker only if no other block uses it.
    """
    new = WorkerThread(q, **options)
    for worker in list(_running) if shell() is not None else ():
        if worker.running and not worker.stopping and worker._is_like(new):
            worker._holders += 1
            return worker
    return new.start()


_running: weakref.WeakSet[WorkerThread] = weakref.WeakSet()
posix.after_fork(_running.clear)  # the workers run in the parent


@atexit.register
def _stop_all() -> None:
    workers = list(_running)
    for worker in workers:
        worker._worker.drain(at_once=True)
    for worker in workers:
        if not worker.stop(drain=False, timeout=EXIT_WAIT):
            worker._worker.release_running()
