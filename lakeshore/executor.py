"""`Executor`: a `concurrent.futures` executor that runs calls as jobs on a queue."""

from __future__ import annotations

import concurrent.futures
import functools
import inspect
import sys
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import chain, islice, repeat
from typing import Any, Final, NamedTuple, TypeVar

from lakeshore.analysis.primitives import ATOMS
from lakeshore.errors import Detached, JobCancelled
from lakeshore.functions.reference import by_reference
from lakeshore.functions.source import kind_of, label_of
from lakeshore.functions.thunk import Thunk, thunk
from lakeshore.ids import new_id
from lakeshore.operations.full_ids import full_id
from lakeshore.planes.base import existing_row
from lakeshore.planes.contract import Plane, check_id, check_whole
from lakeshore.pools.batch import Batch, on_copies
from lakeshore.pools.calls import pooled
from lakeshore.pools.futures import Future, Sent, Watcher, of_batch, yielded_by
from lakeshore.pools.items import Arguments, read_ahead
from lakeshore.pools.mapped import has_mapped
from lakeshore.queues.sync import SyncQueue

__all__ = ["Executor", "Future"]

T = TypeVar("T")

MAP_JOBS: Final = 250
"""The number of jobs above which `Executor.map` groups calls, if `chunksize` is not given."""


class _MapJob(NamedTuple):
    """A job of `Executor.map`. The result of a batch is the list of the results of its calls."""

    future: Future[Any]
    is_batch: bool


class Executor(concurrent.futures.Executor):
    """A `concurrent.futures.Executor` that runs calls as durable jobs on a queue.

    Leaving a ``with`` block waits for the jobs to finish. If you press Ctrl-C or this process exits, the jobs
    stay in the queue, and `future` can reconnect to them. The executor does not start any workers.

    Parameters
    ----------
    queue : str or SyncQueue
        The queue that calls are submitted to.
    dispatch : Plane, optional
        The plane to use if `queue` is a name. Defaults to the process's default plane.
    retries : int
        How many times to retry a call that raises an exception. Defaults to 0. A `retries` option on the
        function's `@udf` takes precedence.

    Examples
    --------
    >>> from lakeshore import Dispatch, Executor, SyncQueue
    >>> q = SyncQueue("gpu", dispatch=Dispatch(":memory:"))
    >>> with q.worker(), Executor(q) as executor:
    ...     list(executor.map(pow, [2, 3], [5, 2]))
    [32, 9]
    """

    _max_workers = 100
    """dask reads this to decide how many calls to submit at once. A queue has no fixed number of workers."""

    def __init__(self, queue: str | SyncQueue, *, dispatch: Plane | None = None, retries: int = 0) -> None:
        self.queue = SyncQueue(queue, dispatch=dispatch) if isinstance(queue, str) else queue
        self._retries = check_whole(retries, "retries", 0)
        self._id, self._watcher = new_id(), Watcher(self.queue)
        self._is_shut_down = False

    def __repr__(self) -> str:
        return f"<Executor on {self.queue.name!r}, {len(self._watcher.futures())} jobs not done>"

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Submit ``fn(*args, **kwargs)`` as one job.

        Returns
        -------
        Future
            A future for the result. Its `id` attribute is the job id.

        Raises
        ------
        RuntimeError
            If the executor has been shut down.
        TypeError, CaptureError, PackError
            If the arguments do not match the function's signature, or the call cannot be serialized. Nothing
            is stored.
        """
        call = pooled(thunk(fn, *args, **kwargs), self._id)
        sent = Sent([(fn, args, kwargs)], is_streamed=kind_of(fn) == "asyncgen")
        return self._submit_many([call], sent)[0]

    def future(self, id: str) -> Future[Any]:
        """Return a future for an existing job, which may have been submitted by another process.

        Parameters
        ----------
        id : str
            The job id, for example from `Future.id`.

        Raises
        ------
        UnknownInvocation
            If the job does not exist on this plane.
        """
        id = full_id(self.queue.plane, check_id(id))
        existing_row(self.queue.plane, id)
        return self._watcher.follow(id)

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Apply a function to the items of the iterables, and return an iterator over the results in order.

        Unless `buffersize` is given, all calls are submitted before this method returns. If a call raises or
        the iterator is closed early, the jobs that have not started are cancelled.

        Parameters
        ----------
        fn : callable
            The function. It receives one argument from each iterable.
        *iterables : iterable
            The arguments. As with the built-in `map`, the shortest iterable determines the number of calls.
            Each call receives its items as they were when the iterables produced them.
        timeout : float, optional
            Seconds after this call at which the iterator raises `TimeoutError` if a result is not ready. By
            default there is no limit.
        chunksize : int, optional
            The number of calls per job. Defaults to 1, or to a larger value if that would create more than
            250 jobs. A job with more than one call is always sent by value.
        buffersize : int, optional
            The maximum number of submitted jobs whose results have not been consumed. If given, the iterables
            are read lazily and `chunksize` defaults to 1. By default there is no limit.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        if buffersize is not None and not isinstance(buffersize, int):
            raise TypeError("buffersize must be an integer or None")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        if chunksize is not None:
            check_whole(chunksize, "chunksize", 1)
        self._check_open()
        if buffersize is None:
            submitted = self._submit_all(fn, read_ahead(iterables, None), chunksize)
        else:
            submitted = self._submit_all(fn, read_ahead(iterables, chunksize or 1), chunksize or 1)
        jobs: deque[_MapJob] = deque()
        try:
            jobs.extend(islice(submitted, buffersize))
        except Exception:
            _cancel(jobs)  # the caller gets no iterator that would do this
            raise
        return _each(jobs, submitted, deadline, self.queue)

    def _submit_all(
        self, fn: Callable[..., Any], lists: Iterator[list[Arguments]], chunksize: int | None
    ) -> Iterator[_MapJob]:
        """Submit each list of calls in one transaction, and yield the jobs."""
        n_calls = 0
        for calls in lists:
            n_calls += len(calls)
            are_simple = ATOMS.issuperset(map(type, chain.from_iterable(calls)))
            size = chunksize or self._chunksize(fn, calls[0], n_calls)
            # Automatically batched calls get copies of mutable objects, as separate jobs would. A copy of a
            # memory map would lose writes, so those calls are not batched.
            are_apart = chunksize is None and size > 1 and not (are_simple and _is_stateless(fn))
            if are_apart and (has_mapped(fn) or has_mapped(calls)):
                size = 1
            if size == 1:
                thunks = [thunk(fn, *args) for args in calls]
            else:
                thunks = self._batches(fn, calls, size, are_apart=are_apart)
            is_plain = not has_mapped(fn)
            thunks = [
                pooled(call, self._id, is_plain_function=is_plain, is_simple=are_simple) for call in thunks
            ]
            sent = Sent(
                [(fn, () if are_simple else chain.from_iterable(calls), {})],
                is_streamed=size == 1 and kind_of(fn) == "asyncgen",
            )
            futures = self._submit_many(thunks, sent)
            del calls, thunks  # this generator must not keep the arguments alive while it is suspended
            yield from [_MapJob(future, is_batch=size > 1) for future in futures]

    def _chunksize(self, fn: Callable[..., Any], first: Arguments, n_calls: int) -> int:
        """Return the default number of calls per job."""
        if n_calls <= MAP_JOBS:
            return 1
        # A batch is sent by value, and the workers of an untrusted plane may reject pickles.
        is_refused = not self.queue.plane.trusted and by_reference(fn) is not None
        is_one = is_refused or thunk(fn, *first).options.timeout is not None or kind_of(fn) != "sync"
        return 1 if is_one else -(-n_calls // MAP_JOBS)

    def _batches(
        self, fn: Callable[..., Any], calls: list[Arguments], size: int, *, are_apart: bool
    ) -> list[Thunk]:
        """Return one job for each `size` calls."""
        options = thunk(fn, *calls[0]).options
        options = options.updated(name=options.name or label_of(fn), transport="pickle")
        each = functools.partial(_call_each, functools.partial(on_copies, fn) if are_apart else fn)
        return [Thunk(each, (calls[at : at + size],), options=options) for at in range(0, len(calls), size)]

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting new calls.

        Parameters
        ----------
        wait : bool
            If True (the default), wait until all submitted jobs have finished.
        cancel_futures : bool
            If True, cancel the jobs that have not started. Defaults to False.

        Raises
        ------
        Detached
            If you press Ctrl-C while waiting. The jobs continue.
        """
        self._is_shut_down = True
        futures = self._watcher.futures()
        if cancel_futures:
            for future in reversed(futures):  # newest first, so that a freed worker cannot start one
                future.cancel()
        if wait:
            try:
                concurrent.futures.wait(futures)
            except KeyboardInterrupt:
                raise Detached.of(*(future.id for future in futures if not future.done())) from None

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        self.shutdown(wait=kind is None or not issubclass(kind, KeyboardInterrupt))

    def _check_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _submit_many(self, calls: list[Thunk], sent: Sent) -> list[Future[Any]]:
        self._check_open()
        calls = [
            call if call.options.retries is not None else call.with_options(retries=self._retries)
            for call in calls
        ]
        # Legacy control planes support only single submits.
        ids = [self.queue.submit(calls[0])] if len(calls) == 1 else self.queue.submit_many(calls)
        return [self._watcher.follow(id, sent) for id in ids]


def _cancel(jobs: deque[_MapJob]) -> None:
    for job in reversed(jobs):  # newest first, so that a freed worker cannot start one
        job.future.cancel()


def _is_stateless(fn: object) -> bool:
    """Return whether a callable is a plain function or a class, which copying would leave unchanged."""
    is_builtin = inspect.isbuiltin(fn) and inspect.ismodule(fn.__self__)
    return is_builtin or inspect.isfunction(fn) or inspect.isclass(fn)


def _call_each(fn: Callable[..., T], calls: list[Sequence[Any]]) -> Generator[list[T], None, list[T]]:
    """Run the calls and return their results. If one raises, first yield the results so far.

    Stored jobs refer to this function by name.
    """
    batch = Batch()
    try:
        return batch.run(zip(repeat(fn), calls, repeat({})))
    except JobCancelled:
        raise
    except BaseException:
        yield batch.results
        raise


def _each(
    open: deque[_MapJob], more: Iterator[_MapJob], deadline: float | None, queue: SyncQueue
) -> Iterator[Any]:
    """Yield the results of the jobs in order, flattening batches.

    Each time a job is read, one more job from `more` is submitted.
    """
    try:
        while open:
            open.extend(islice(more, 1))
            future, is_batch = open[0]
            try:
                result = future.result(None if deadline is None else max(0.0, deadline - time.monotonic()))
            except Detached:
                raise
            except BaseException:
                if is_batch and future.done():
                    before = [each for each in yielded_by(queue, future.id) if type(each) is list]
                    yield from before[-1] if before else ()
                del future  # the traceback keeps this frame alive
                raise
            open.popleft()
            results = of_batch(result, future.id) if is_batch else [result]
            del result, future
            results.reverse()
            while results:
                yield results.pop()
    except (Exception, GeneratorExit):
        if not sys.is_finalizing():  # when the process exits, the jobs stay in the queue
            _cancel(open)
        raise
    finally:
        open.clear()  # a traceback may keep this frame alive, and must not keep the results alive too
