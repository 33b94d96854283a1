"""Futures for jobs, and the thread that completes them."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import os
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import FunctionType
from typing import Any, Final, TypeVar

from lakeshore import wire
from lakeshore.base import posix
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Assigned
from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    PickleRefused,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.functions import capture, pooled
from lakeshore.functions.pooled import EXCEPTION, PICKLED_EXCEPTION
from lakeshore.functions.results import own_names
from lakeshore.functions.source import inner_function
from lakeshore.operations.wait import Watch, warn
from lakeshore.planes.base import capabilities
from lakeshore.planes.store.changes import ChangeStore
from lakeshore.queues.sync import SyncQueue
from lakeshore.states import TERMINAL, State

T = TypeVar("T")
_READ: Final = 64
"""Each poll reads this many of the oldest jobs, and as many of the remaining jobs in rotation."""
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.01, 0.25
_PAUSES: Final = 4
"""The pause after a poll, as a multiple of the poll's duration."""


class Sent(Mapping[str, type]):
    """Maps names to the classes that were sent by value, so that results are instances of the originals.

    Parameters
    ----------
    calls : iterable of tuple
        The functions with their positional and keyword arguments. The arguments are not kept alive.
    is_streamed : bool
        Whether the function is an async generator, whose items must be read from the job's stream.
    """

    def __init__(
        self, calls: Iterable[tuple[Any, Iterable[Any], Mapping[str, Any]]] = (), *, is_streamed: bool = False
    ) -> None:
        self.is_streamed = is_streamed
        roots = {}
        for fn, args, kwargs in calls:
            roots[id(fn)] = fn
            for value in (*args, *kwargs.values()):
                root = value if isinstance(value, (type, FunctionType)) else type(value)
                roots[id(root)] = root
        self._roots = list(roots.values())

    @functools.cached_property
    def _classes(self) -> dict[str, type]:
        found: dict[str, list[type]] = {}
        left, seen = list(self._roots), set()
        while left:
            each = left.pop()
            if id(each) in seen:
                continue
            seen.add(id(each))
            if isinstance(each, type):
                if capture.travels(each):
                    found.setdefault(each.__name__, []).append(each)
                    left += (*each.__bases__, *vars(each).values())
            elif (function := inner_function(each)) is not None and capture.travels(function):
                left += (used.value for used in capture.names_of(function))
        return {name: classes[0] for name, classes in found.items() if len(classes) == 1}

    def __getitem__(self, name: str) -> type:
        return self._classes[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._classes)

    def __len__(self) -> int:
        return len(self._classes)


def result_of_job(queue: SyncQueue, id: str, sent: Sent) -> Any:
    """Return the result of a finished job. Raises the same errors as `SyncQueue.result`."""
    with Assigned(own_names, sent):
        value = queue.result(id, timeout=0)
        if sent.is_streamed:
            return list(queue.stream(id))
    return value


def yielded_by(queue: SyncQueue, id: str) -> Iterator[Any]:
    """Yield the values that a failed job streamed, up to the first one that cannot be read."""
    with contextlib.suppress(LakeshoreError):  # the stream ends with the job's own error
        yield from queue.stream(id, timeout=0)


def exception_of(queue: SyncQueue, id: str, failure: InvocationFailed, sent: Sent) -> BaseException:
    """Return the exception that a job raised, chained to `failure`, or `failure` if it cannot be rebuilt."""
    last = error = None
    # The stream loads a pickle only if the plane is trusted.
    with Assigned(own_names, sent), contextlib.suppress(Exception):  # the failure's text is the fallback
        for value in yielded_by(queue, id):
            last = value
        if type(last) is dict and (row := queue.status(id)) and last[EXCEPTION][0] == row["fence"]:
            error = pooled.rebuild(last[PICKLED_EXCEPTION])
            if error is None:
                error = pooled.rebuild(last[EXCEPTION][1])
    if error is None:
        error = pooled.from_text(failure)
    if error is None:
        return failure
    object.__setattr__(error, "__cause__", failure)  # also in a frozen dataclass
    return error


def of_batch(value: Any, id: str) -> Any:
    """Return the result of a batch job, or raise `PickleRefused` if it is a pickle that was not loaded."""
    if type(value) is wire.Pickled:
        raise PickleRefused(
            f"the pickled results of job {id} were not loaded. Unpickling can run arbitrary code, and other "
            "users can write to this store or control plane. Make the function return values that need no "
            "pickling, such as numbers, strings, lists, dicts or arrays. Or, if you trust all of those "
            f"users, load the results yourself: q.result({id!r}).load()"
        )
    return value


_NOTHING_SENT: Final = Sent()


class Future(concurrent.futures.Future[T]):
    """A `concurrent.futures.Future` for the result of a job.

    Attributes
    ----------
    id : str
        The job id. Pass it to `Executor.future` to get a future for the same job in any process.
    """

    def __init__(self, id: str, watcher: Watcher, sent: Sent) -> None:
        self.id, self._watcher, self._sent = id, watcher, sent
        self._pid, self._is_notified = os.getpid(), False
        super().__init__()

    @property
    def _condition(self) -> threading.Condition:
        """The lock that every method takes first. In a forked child, its first use resumes watching."""
        if self._pid != os.getpid():
            self._watcher.adopt(self)
        return self._own_condition

    @_condition.setter
    def _condition(self, condition: threading.Condition) -> None:
        self._own_condition = condition

    def _leave_parent(self) -> None:
        """Drop the lock, the waiters and the callbacks, which belong to the threads of the parent process."""
        self._own_condition, self._waiters = threading.Condition(), []
        self._done_callbacks: list[Any] = []
        self._pid = os.getpid()

    def __repr__(self) -> str:
        state = "cancelled" if self.cancelled() else "finished" if self.done() else "pending"
        return f"<Future of job {self.id} {state}>"

    def running(self) -> bool:
        """Return whether a worker is currently running the job."""
        row = None if self.done() else self._watcher.queue.status(self.id)
        return row is not None and row["state"] == State.RUNNING

    def cancel(self) -> bool:
        """Cancel the job if no worker has ever claimed it, and return whether the future is cancelled.

        To stop a job that is already running, use `SyncQueue.cancel`.
        """
        if not self.done() and capabilities(self._watcher.queue.plane).withdraw(self.id):
            return self._end_cancelled()
        return self.cancelled()

    def result(self, timeout: float | None = None) -> T:
        """Wait for the job, and return its result or raise its exception.

        Parameters
        ----------
        timeout : float, optional
            The maximum time to wait, in seconds. By default there is no limit.

        Raises
        ------
        TimeoutError
            If the job has not finished after `timeout` seconds. The job continues.
        concurrent.futures.CancelledError
            If the job was cancelled.
        Detached
            If you press Ctrl-C, which stops waiting but does not stop the job.
        """
        try:
            return super().result(timeout)
        except KeyboardInterrupt as error:
            if error is self._exception:  # the function raised it
                raise
            raise Detached.of(self.id) from None

    def _end_cancelled(self) -> bool:
        cancelled = super().cancel()
        with self._condition:
            if cancelled and not self._is_notified:  # notifying twice logs a critical message
                self._is_notified = True
                self.set_running_or_notify_cancel()
        return cancelled

    def _end(self, problem: Exception | None) -> None:
        """Complete the future with the finished job's outcome, or with the `problem` in reading it."""
        queue, sent, self._sent = self._watcher.queue, self._sent, _NOTHING_SENT
        value: Any = None
        error: BaseException | None = problem
        try:
            if problem is None:
                value = result_of_job(queue, self.id, sent)
        except InvocationCancelled:
            self._end_cancelled()
            return
        except InvocationFailed as failure:
            error = exception_of(queue, self.id, failure, sent)
        except Exception as other:  # noqa: BLE001 - unpickling a result may raise anything
            error = other
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # cancelled in the meantime
            if error is None:
                self.set_result(value)
            else:
                self.set_exception(error)


class Watcher:
    """Completes an executor's futures from one thread, which runs only while futures are pending."""

    def __init__(self, queue: SyncQueue) -> None:
        self.queue = queue
        self._remote = capabilities(queue.plane).remote  # None unless the plane can report changes
        self._reset()
        _watchers.add(self)

    def _reset(self) -> None:
        """Start with no jobs. Also called in a forked child, which does not inherit the parent's thread."""
        self._lock = RLock()
        self._open: dict[str, list[Future[Any]]] = {}
        self._others: Iterator[str] = iter(())
        self._marks: dict[str, int | None] = {}
        self._thread: threading.Thread | None = None

    def futures(self) -> list[Future[Any]]:
        """Return the pending futures, oldest first."""
        with self._lock:
            futures = [future for futures in self._open.values() for future in futures]
        return [future for future in futures if not future.done()]

    def follow(self, id: str, sent: Sent = _NOTHING_SENT) -> Future[Any]:
        """Return a new future for a job."""
        future: Future[Any] = Future(id, self, sent)
        self._add(future)
        return future

    def adopt(self, future: Future[Any]) -> None:
        """Start watching a future that this process inherited through a fork."""
        with self._lock:
            if future._pid != os.getpid():
                future._leave_parent()
                if not future.done():
                    self._add(future)

    def _add(self, future: Future[Any]) -> None:
        with self._lock:
            self._open.setdefault(future.id, []).append(future)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="lakeshore-futures", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        watch = Watch(self.queue.plane)
        while ids := self._some():
            began = time.monotonic()
            try:
                warn(ids[0], watch.check(ids[0]))
                ended = self._ended(ids)
                pause = min(_PAUSES * (time.monotonic() - began), _LONGEST_PAUSE)
                for id in ended:
                    self._end(id)
                if 2 * len(ended) < len(ids) and self._remote is None:
                    time.sleep(pause)
                    self._wait(max(pause, _SHORTEST_PAUSE))
            except Exception as error:  # noqa: BLE001 - this thread has no caller, so the futures raise it
                for id in list(self._open):
                    self._end(id, error)

    def _some(self) -> list[str]:
        """Return the oldest pending jobs and a rotating sample of the rest. If none, the thread stops."""
        with self._lock:
            oldest = list(islice(self._open, _READ))
            others = list(islice(self._others, _READ)) if len(self._open) > _READ else []
            if len(self._open) > _READ and not others:
                self._others = iter(list(islice(self._open, _READ, None)))
            if not oldest:
                self._thread = None
                self._marks.clear()
            return list(dict.fromkeys([*oldest, *(id for id in others if id in self._open)]))

    def _end(self, id: str, problem: Exception | None = None) -> None:
        with self._lock:
            futures = list(self._open.get(id, ()))
        for future in futures:  # they stay in `_open`, so that `shutdown` waits while a result is read
            future._end(problem)
        with self._lock:
            self._marks.pop(id, None)
            if later := self._open.pop(id, [])[len(futures) :]:
                self._open[id] = later

    def _ended(self, ids: list[str]) -> list[str]:
        """Return the finished jobs. A control plane responds when one finishes, or after a short wait."""
        plane = self.queue.plane
        if self._remote is not None:
            try:
                news = self._remote.look(
                    {}, {id: self._marks.get(id) for id in ids}, hold=_LONGEST_PAUSE
                ).rows
            except NotSupported:  # a legacy control plane
                self._remote = None
            else:
                self._marks |= {id: mark for id, (mark, _) in news.items()}
                return [id for id, (_, row) in news.items() if row is None or row["state"] in TERMINAL]
        if isinstance(plane, ChangeStore):
            unfinished = plane.unfinished(ids)
            return [id for id in ids if id not in unfinished]
        rows = {id: plane.get(id) for id in ids}
        return [id for id, row in rows.items() if row is None or row["state"] in TERMINAL]

    def _wait(self, seconds: float) -> None:
        """Wait for the oldest pending job, which is the most likely to finish next."""
        with self._lock:
            oldest = next(iter(self._open), None)
        if oldest is not None:
            with contextlib.suppress(WaitTimeout, InvocationFailed, InvocationCancelled, UnknownInvocation):
                self.queue.plane.result(oldest, timeout=seconds)


_watchers: weakref.WeakSet[Watcher] = weakref.WeakSet()


def _after_fork() -> None:
    for watcher in list(_watchers):
        watcher._reset()


posix.after_fork(_after_fork)
