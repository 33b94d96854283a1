"""`Executor`: the interface of `concurrent.futures` on a queue, whose calls are jobs."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, Final, Self, TypeVar

from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.functions.reference import by_reference
from lakeshore.functions.source import kind_of, label_of
from lakeshore.functions.thunk import NO_OPTIONS, Thunk, thunk
from lakeshore.locks import Lock
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import (
    Plane,
    check_id,
    check_whole,
)
from lakeshore.queues import stream
from lakeshore.queues.sync import SyncQueue
from lakeshore.states import TERMINAL, State

T = TypeVar("T")

MAP_JOBS: Final = 250
"""`Executor.map` makes at most so many jobs, unless `chunksize` is given."""
_READ: Final = 64
"""Rows that one look reads of the oldest jobs, and as many of the others in turn."""
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.01, 0.25
_PAUSES: Final = 4
"""How many times as long as a look took the thread waits before the next, and then for the oldest job."""


class Future(concurrent.futures.Future[T]):
    """The result of a job, as `concurrent.futures` has it.

    Attributes
    ----------
    id : str
        The job. `Executor.future` makes a future of it again, in any process.
    """

    def __init__(self, id: str, plane: Plane) -> None:
        super().__init__()
        self.id, self._plane = id, plane
        self._is_notified = False

    def __repr__(self) -> str:
        state = "cancelled" if self.cancelled() else "finished" if self.done() else "pending"
        return f"<Future of job {self.id} {state}>"

    def running(self) -> bool:
        """Whether a worker runs the job now."""
        return not self.done() and self._state_of_job() == State.RUNNING

    def cancel(self) -> bool:
        """Cancel the job; False when it runs or has ended. `SyncQueue.cancel` stops a running one, too."""
        if self.done():
            return self.cancelled()
        if self._state_of_job() != State.QUEUED or not self._plane.cancel(self.id):
            return False
        return self._end_cancelled()

    def result(self, timeout: float | None = None) -> T:
        """Wait for the job, and return its result or raise its exception.

        Raises
        ------
        TimeoutError
            After `timeout` seconds; the job goes on.
        concurrent.futures.CancelledError
            When the job was cancelled.
        Detached
            On Ctrl-C, which ends the wait and not the job.
        """
        try:
            return super().result(timeout)
        except KeyboardInterrupt:
            raise Detached.of(self.id) from None

    def _state_of_job(self) -> str | None:
        row = self._plane.get(self.id)
        return None if row is None else row["state"]

    def _end_cancelled(self) -> bool:
        cancelled = super().cancel()
        with self._condition:
            if cancelled and not self._is_notified:  # a second time is logged as critical
                self._is_notified = True
                self.set_running_or_notify_cancel()
        return cancelled

    def _end(self, result: Callable[[], T]) -> None:
        """Take the result of the job, which has ended."""
        with contextlib.suppress(concurrent.futures.InvalidStateError):  # cancelled here meanwhile
            try:
                value = result()
            except InvocationCancelled:
                self._end_cancelled()
            except InvocationFailed as error:
                self.set_exception(original(error))
            except Exception as error:  # noqa: BLE001 - the result's own code may raise anything when loaded
                self.set_exception(error)
            else:
                self.set_result(value)


def original(failure: InvocationFailed) -> Exception:
    """Return the exception that a job raised, of its own class where this process has that.

    It has the message as its one argument, and the job's failure with the traceback as its cause.
    """
    pattern = rf"^((?:\w+\.)*){re.escape(failure.type)}(?=:|$)"
    lines = re.findall(pattern, failure.traceback or "", re.MULTILINE)
    module = lines[-1].rstrip(".") if lines else ""
    for name in [module] if module else ["builtins", "__main__"]:
        kind = getattr(sys.modules.get(name), failure.type, None)
        if isinstance(kind, type) and issubclass(kind, Exception):
            try:
                error = kind.__new__(kind, failure.message)
                error.args = (failure.message,) if failure.message else ()
                str(error)
            except Exception:  # noqa: BLE001 - the class is the user's
                return failure
            error.__cause__ = failure
            return error
    return failure


class Executor(concurrent.futures.Executor):
    """Runs calls as jobs of a queue, with the interface of `concurrent.futures`.

    Leaving a ``with`` block waits for the jobs. Ctrl-C and the end of this process leave them in the queue.

    Parameters
    ----------
    queue : str or SyncQueue
        Where the calls go.
    dispatch : Plane, optional
        The plane of a queue that is given by name. Default: the process-default plane.
    retries : int
        Attempts after the first of a call that raised, unless its `@udf` has its own. Default 0.

    Examples
    --------
    >>> from lakeshore import Dispatch, Executor, SyncQueue
    >>> q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    >>> with q.worker(), Executor(q) as executor:
    ...     list(executor.map(pow, [2, 3], [5, 2]))
    [32, 9]
    """

    def __init__(self, queue: str | SyncQueue, *, dispatch: Plane | None = None, retries: int = 0) -> None:
        self.queue = SyncQueue(queue, dispatch=dispatch) if isinstance(queue, str) else queue
        self._retries = check_whole(retries, "retries", 0)
        self._watcher = _Watcher(self.queue)
        self._is_shut_down = False

    def __repr__(self) -> str:
        return f"<Executor on {self.queue.name!r}, {len(self._watcher.futures())} jobs not done>"

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Submit the call ``fn(*args, **kwargs)`` as one job.

        Raises
        ------
        RuntimeError
            After `shutdown`.
        TypeError, CaptureError, PackError
            When the arguments do not fit the function, or cannot travel. Nothing is stored.
        """
        return self._submit_many([thunk(fn, *args, **kwargs)])[0]

    def future(self, id: str) -> Future[Any]:
        """Return a future of a job that any process has submitted.

        Raises
        ------
        UnknownInvocation
            When there is no such job on this plane.
        """
        if self.queue.plane.get(check_id(id)) is None:
            raise UnknownInvocation(f"future: no invocation {id!r} here. Check the id and the plane.")
        return self._watcher.follow([id])[0]

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
    ) -> Iterator[T]:
        """Call a function with the items of iterables, and return an iterator over the results, in order.

        All calls are submitted before this returns. After an error, or when the iterator is closed early, the
        jobs that have not begun are cancelled.

        Parameters
        ----------
        fn : callable
            Takes as many arguments as there are iterables.
        timeout : float, optional
            Seconds from now until the iterator raises `TimeoutError`. Default: no limit.
        chunksize : int, optional
            Calls in one job. Default: one, and more where that would give more than 250 jobs. More than one
            make a job that goes by value.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        calls = list(zip(*iterables, strict=False))
        options = thunk(fn, *calls[0]).options if calls else NO_OPTIONS
        if chunksize is None:
            # not every worker of such a plane takes a job by value
            is_refused = not self.queue.plane.trusted and by_reference(fn) is not None
            is_one = is_refused or options.timeout is not None or kind_of(fn) != "sync"
            chunksize = 1 if is_one else -(-len(calls) // MAP_JOBS) or 1
        if check_whole(chunksize, "chunksize", 1) == 1:
            return _each(self._submit_many([thunk(fn, *args) for args in calls]), deadline)
        chunk = functools.partial(_call_each, fn)
        options = options.updated(name=options.name or label_of(fn), transport="pickle")
        jobs = [
            Thunk(chunk, (calls[start : start + chunksize],), options=options)
            for start in range(0, len(calls), chunksize)
        ]
        return _each(self._submit_many(jobs), deadline, self.queue)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more calls.

        Parameters
        ----------
        wait : bool
            Wait for the jobs (the default).
        cancel_futures : bool
            Cancel the jobs that have not begun. Default False.
        """
        self._is_shut_down = True
        futures = self._watcher.futures()
        if cancel_futures:
            for future in reversed(futures):  # the last submitted begins last
                future.cancel()
        if wait:
            try:
                concurrent.futures.wait(futures)
            except KeyboardInterrupt:
                raise Detached.of(*(future.id for future in futures if not future.done())) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        self.shutdown(wait=kind is None or not issubclass(kind, KeyboardInterrupt))

    def _submit_many(self, calls: list[Thunk]) -> list[Future[Any]]:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        calls = [
            call if call.options.retries is not None else call.with_options(retries=self._retries)
            for call in calls
        ]
        # older control planes take one by one only
        ids = [self.queue.submit(calls[0])] if len(calls) == 1 else self.queue.submit_many(calls)
        return self._watcher.follow(ids)


def _call_each(fn: Callable[..., T], calls: list[tuple[Any, ...]]) -> Generator[list[T], None, list[T]]:
    """Return the results of calls; where one raises, yield those before it first."""
    results: list[T] = []
    for args in calls:
        try:
            results.append(fn(*args))
        except Exception:
            yield results
            raise
    return results


def _each(
    futures: list[Future[Any]], deadline: float | None, chunks_of: SyncQueue | None = None
) -> Iterator[Any]:
    """Yield the results of futures in order, and those in chunks one by one."""
    open = deque(futures)
    futures.clear()
    try:
        while open:
            future = open.popleft()
            try:
                result = future.result(None if deadline is None else max(0.0, deadline - time.monotonic()))
            except Exception:
                open.appendleft(future)  # after a timeout, it may not have begun either
                if chunks_of is not None and future.done():
                    for results in _yielded(chunks_of, future.id):
                        yield from results
                raise
            del future
            results = [result] if chunks_of is None else result
            del result
            results.reverse()
            while results:
                yield results.pop()
    except (Exception, GeneratorExit):
        if not sys.is_finalizing():  # the end of the process leaves the jobs in the queue
            for future in reversed(open):
                future.cancel()
        raise


def _yielded(queue: SyncQueue, id: str) -> Iterator[Any]:
    with contextlib.suppress(LakeshoreError):  # the job's own, which is raised after this
        yield from queue.stream(id, timeout=0)


class _Watcher:
    """Ends the futures of an executor in one thread, which runs while there are any."""

    def __init__(self, queue: SyncQueue) -> None:
        self._queue, self._lock = queue, Lock()
        self._open: dict[str, list[Future[Any]]] = {}
        self._others: Iterator[str] = iter(())
        self._marks: dict[str, int | None] = {}
        self._thread: threading.Thread | None = None
        self._looks = capabilities(queue.plane).remote is not None

    def futures(self) -> list[Future[Any]]:
        """Return those that are not done, the oldest first."""
        with self._lock:
            return [future for futures in self._open.values() for future in futures if not future.done()]

    def follow(self, ids: list[str]) -> list[Future[Any]]:
        """Return new futures of these jobs."""
        futures: list[Future[Any]] = [Future(id, self._queue.plane) for id in ids]
        with self._lock:
            for future in futures:
                self._open.setdefault(future.id, []).append(future)
            if self._thread is None and futures:
                self._thread = threading.Thread(target=self._run, name="lakeshore-futures", daemon=True)
                self._thread.start()
        return futures

    def _run(self) -> None:
        watch = stream.Watch(self._queue.plane)
        while ids := self._some():
            began = time.monotonic()
            try:
                stream.warn(ids[0], watch.check(ids[0]))
                ended = self._ended(ids)
                pause = min(_PAUSES * (time.monotonic() - began), _LONGEST_PAUSE)
                for id in ended:
                    self._end(id, functools.partial(self._queue.result, id, timeout=0))
                if 2 * len(ended) < len(ids) and not self._looks:
                    time.sleep(pause)
                    self._wait(max(pause, _SHORTEST_PAUSE))
            except Exception as error:  # noqa: BLE001 - a thread has no caller: each future raises it
                for id in list(self._open):
                    self._end(id, functools.partial(_raise, error))

    def _some(self) -> list[str]:
        """Return the oldest open jobs, and others in turn; end the thread where there are none."""
        with self._lock:
            oldest = list(islice(self._open, _READ))
            others = list(islice(self._others, _READ)) if len(self._open) > _READ else []
            if len(self._open) > _READ and not others:
                self._others = iter(list(islice(self._open, _READ, None)))
            if not oldest:
                self._thread = None
                self._marks.clear()
            return list(dict.fromkeys([*oldest, *(id for id in others if id in self._open)]))

    def _end(self, id: str, result: Callable[[], Any]) -> None:
        with self._lock:
            futures = list(self._open.get(id, ()))
        for future in futures:  # still open: `shutdown` waits while a result is read
            future._end(result)
        with self._lock:
            self._marks.pop(id, None)
            if later := self._open.pop(id, [])[len(futures) :]:
                self._open[id] = later

    def _ended(self, ids: list[str]) -> list[str]:
        """Return the jobs that have ended. A control plane answers when one has, or after a moment."""
        plane = self._queue.plane
        remote = capabilities(plane).remote
        if self._looks and remote is not None:
            try:
                news = remote.look({}, {id: self._marks.get(id) for id in ids}, hold=_LONGEST_PAUSE).rows
            except NotSupported:  # it is older than this verb
                self._looks = False
            else:
                self._marks |= {id: mark for id, (mark, _) in news.items()}
                return [id for id, (_, row) in news.items() if row is None or row["state"] in TERMINAL]
        rows = {id: plane.get(id) for id in ids}
        return [id for id, row in rows.items() if row is None or row["state"] in TERMINAL]

    def _wait(self, seconds: float) -> None:
        """Wait for the oldest open job, which is the likeliest to end next."""
        with self._lock:
            oldest = next(iter(self._open), None)
        if oldest is not None:
            with contextlib.suppress(WaitTimeout, InvocationFailed, InvocationCancelled, UnknownInvocation):
                self._queue.plane.result(oldest, timeout=seconds)


def _raise(error: Exception) -> Any:
    raise error
