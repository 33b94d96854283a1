"""`Queue` provides the methods of `SyncQueue` for asyncio, without blocking the event loop.

Waits on a control plane are natively asynchronous. All other calls run in threads, which wait for at most one
second at a time. A cancelled task therefore leaves no waiting thread and no claim behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial, wraps
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from lakeshore.errors import Detached, InvocationCancelled, InvocationFailed, WaitTimeout
from lakeshore.operations.full_ids import full_id, is_short
from lakeshore.operations.wait import Watch, timed_out, warn
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, JobRow, Plane, check_id, linked
from lakeshore.queues import failures, stream
from lakeshore.queues.job import Job, load
from lakeshore.queues.notice import Notify
from lakeshore.queues.stream import QUIET_SECONDS, Stream, Topic, decode
from lakeshore.queues.sync import SyncQueue
from lakeshore.wire import Event, LargeResult, unpack

P = ParamSpec("P")
T = TypeVar("T")
LOOK: Final = 0.2
"""Seconds between wake-ups during a wait. A kernel's event loop notices Ctrl-C only when it wakes up."""
SLICE: Final = 1.0
"""Maximum seconds that a thread blocks in one call on behalf of a task."""
_LARGE: Final = 1 << 20
"""A result of at least this many bytes is decoded in a thread."""


@cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(max_workers=256, thread_name_prefix="lakeshore-aio")


def offload(call: Callable[[], T]) -> Future[T]:
    """Run `call` in a thread of this module's pool."""
    return _threads().submit(call)


async def _in_thread(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    return await awake(asyncio.wrap_future(offload(partial(function, *args, **kwargs))))


def _threaded(
    method: Callable[Concatenate[SyncQueue, P], T],
) -> Callable[Concatenate[Queue, P], Coroutine[Any, Any, T]]:
    """Return the method of `Queue` that runs a method of `SyncQueue` in a thread."""
    name = method.__name__

    @wraps(method)
    async def call(self: Queue, /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound: Callable[P, T] = getattr(self.sync, name)
        return await _in_thread(bound, *args, **kwargs)

    summary = (method.__doc__ or "").partition("\n")[0]
    has_reference = "see `" in summary.lower()
    call.__doc__ = summary if has_reference else f"{summary} See `SyncQueue.{name}`."
    call.__module__ = __name__
    call.__qualname__ = f"Queue.{name}"
    return call


class Queue:
    """A queue on a dispatch plane, for asyncio.

    The parameters are the same as for `SyncQueue`. Methods that access the plane are coroutines.

    Examples
    --------
    >>> import asyncio
    >>> from lakeshore import Dispatch, Queue
    >>> async def main():
    ...     q = Queue("gpu", dispatch=Dispatch(":memory:"))
    ...     await q.submit({"x": 1})
    ...     return await q.count()
    >>> asyncio.run(main())
    1
    """

    def __init__(
        self, name: str, *, dispatch: Plane | None = None, kind: str = "fifo", temperature: float = 1.0
    ) -> None:
        self.sync = SyncQueue(name, dispatch=dispatch, kind=kind, temperature=temperature)
        self.name, self.kind, self.temperature = name, kind, temperature
        self.plane = self.sync.plane

    def __repr__(self) -> str:
        return f"Queue({self.name!r}, dispatch={self.plane!r})"

    submit = _threaded(SyncQueue.submit)
    fetch = _threaded(SyncQueue.fetch)
    notebook = _threaded(SyncQueue.notebook)
    variables = _threaded(SyncQueue.variables)
    status = _threaded(SyncQueue.status)
    cancel = _threaded(SyncQueue.cancel)
    interrupt = _threaded(SyncQueue.interrupt)
    requeue = _threaded(SyncQueue.requeue)
    rerun = _threaded(SyncQueue.rerun)
    tag = _threaded(SyncQueue.tag)
    share = _threaded(SyncQueue.share)
    unshare = _threaded(SyncQueue.unshare)
    rename = _threaded(SyncQueue.rename)
    delete = _threaded(SyncQueue.delete)
    table = _threaded(SyncQueue.table)
    curves = _threaded(SyncQueue.curves)
    why = _threaded(SyncQueue.why)
    limits = _threaded(SyncQueue.limits)
    limit = _threaded(SyncQueue.limit)
    pause = _threaded(SyncQueue.pause)
    resume = _threaded(SyncQueue.resume)
    schedule = _threaded(SyncQueue.schedule)
    schedules = _threaded(SyncQueue.schedules)
    run_schedule = _threaded(SyncQueue.run_schedule)
    pause_schedule = _threaded(SyncQueue.pause_schedule)
    resume_schedule = _threaded(SyncQueue.resume_schedule)
    unschedule = _threaded(SyncQueue.unschedule)
    count = _threaded(SyncQueue.count)
    workers = _threaded(SyncQueue.workers)
    ack = _threaded(SyncQueue.ack)
    nack = _threaded(SyncQueue.nack)
    post = _threaded(SyncQueue.post)

    async def submit_many(
        self,
        payloads: Iterable[Any],
        *,
        priority: float = 0.0,
        delay: float = 0.0,
        parent: str | None = None,
        tags: str | Iterable[str] = (),
        notify: Notify = False,
    ) -> list[str]:
        """Enqueue many jobs in one transaction and return their ids in order. See `SyncQueue.submit_many`."""
        submit = partial(self.sync.submit_many, list(payloads), priority=priority, delay=delay)
        return await _in_thread(submit, parent=parent, tags=tags, notify=notify)

    async def call(self, payload: Any, timeout: float | None = None) -> Any:
        """Submit a job and wait for its result. By default, there is no timeout."""
        try:
            return await self.result(await self.submit(payload), timeout=timeout)
        except failures.FAILURES as error:
            error.__traceback__ = None
            raise

    async def result(self, id: str, timeout: float | None = 30.0) -> Any:
        """Wait for a job to finish and return its result. See `SyncQueue.result`."""
        try:
            if is_short(id):
                id = await _in_thread(full_id, self.plane, id)
            return await self._result(id, timeout)
        except failures.FAILURES as error:
            failures.link(error, self.plane, id)
            raise
        except asyncio.CancelledError as error:
            let_go(error, Detached.of(id))
            raise

    async def _result(self, id: str, timeout: float | None) -> Any:
        waits, watch = _waits_of(self.plane), Watch(self.plane)
        packed: bytes | None = None
        while packed is None:
            try:
                packed = await awake(waits.result(id, timeout=watch.pause if timeout is None else timeout))
            except WaitTimeout as error:
                if timeout is not None:
                    raise await _in_thread(timed_out, self.plane, id, timeout, error) from None
                warn(id, await _in_thread(watch.check, id))
        packed = linked(self.plane, packed)
        if len(packed) < _LARGE and type(packed) is bytes:  # a subclass of bytes refers to stored content
            value = unpack(packed) if packed else None
            if type(value) is not LargeResult and not (type(value) is str and value == stream.STREAMED):
                return load(value, self.plane, id, is_result=True)
        return await _in_thread(decode, packed, self.plane, id)

    def stream(self, id: str, since: int = -1, timeout: float | None = 30.0) -> AsyncStream:
        """Return a stream of the values that a job yields, for ``async for``. See `Stream`."""
        return AsyncStream(self.plane, check_id(id), since=since, timeout=timeout)

    def logs(self, id: str, since: int = -1, timeout: float | None = 30.0) -> AsyncStream:
        """Return a stream of a job's output, for ``async for``. See `SyncQueue.logs`."""
        journal = f"{check_id(id)}.log"
        return AsyncStream(self.plane, id, since=since, timeout=timeout, journal=journal, raises=False)

    async def invocations(
        self, *, state: str | None = None, limit: int = 100, before: str | None = None, **search: Any
    ) -> list[JobRow]:
        """List this queue's jobs, newest first; see `SyncQueue.invocations`."""
        return await _in_thread(self.sync.invocations, state=state, limit=limit, before=before, **search)

    async def claim(self, *, wait: float = 0.0, lease: float = 30.0) -> Job | None:
        """Claim the next job, waiting up to `wait` seconds. A cancelled call releases its claim."""
        q, end = self.sync, time.monotonic() + wait
        options = {"kind": q.kind, "temperature": q.temperature, "lease": lease}
        waits = _waits_of(self.plane)
        while True:
            wait = max(0.0, end - time.monotonic())
            claimed = await awake(waits.claim(q.name, q.worker_id, wait=wait, **options))
            if claimed is None:
                return None
            try:
                job = await _in_thread(q.taken, claimed, lease)
            except asyncio.CancelledError:
                offload(partial(self.plane.release, claimed.id, q.worker_id, fence=claimed.fence))
                raise
            if job is not None:
                return job

    @contextlib.asynccontextmanager
    async def working(self, *, wait: float = 0.0, lease: float = 30.0) -> AsyncIterator[Job | None]:
        """Claim a job for an ``async with`` block; see `SyncQueue.working`."""
        job = await self.claim(wait=wait, lease=lease)
        if job is None:
            yield None
            return
        context = job.kept()
        context.__enter__()
        try:
            yield job
        except BaseException as error:
            if not await _in_thread(context.__exit__, type(error), error, error.__traceback__):
                raise
        else:
            await _in_thread(context.__exit__, None, None, None)

    def worker(self, **options: Any) -> Any:
        """Start a worker for this queue in a thread of this process; see `WorkerThread`."""
        return self.sync.worker(**options)

    def topic(self, name: str) -> AsyncTopic:
        """Return a topic of this plane, whose methods are coroutines."""
        return AsyncTopic(name, dispatch=self.plane)

    def _ipython_display_(self) -> None:
        self.sync._ipython_display_()


class _ThreadWaits:
    """Awaitable versions of a plane's blocking methods, which run in threads for `SLICE` seconds at a time.

    A control plane's client provides the same methods natively, as `native_async`.
    """

    def __init__(self, plane: Plane) -> None:
        self._plane = plane

    async def result(self, id: str, *, timeout: float | None) -> bytes:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while True:
            part = max(0.0, min(SLICE, end - time.monotonic()))
            try:
                return await _in_thread(self._plane.result, id, timeout=part)
            except WaitTimeout:
                if time.monotonic() >= end:
                    raise WaitTimeout(
                        f"result: job {id!r} did not finish within {timeout:g} s. "
                        "The job is still queued or running. To wait without a limit, pass timeout=None."
                    ) from None

    async def claim(self, queue: str, worker_id: str, *, wait: float, **options: Any) -> Claimed | None:
        end = time.monotonic() + wait
        while True:
            part = max(0.0, min(SLICE, end - time.monotonic()))
            claiming = offload(partial(self._plane.claim, queue, worker_id, wait=part, **options))
            try:
                claimed = await asyncio.shield(asyncio.wrap_future(claiming))
            except asyncio.CancelledError:
                offload(partial(self._release, claiming, worker_id))
                raise
            if claimed is not None or time.monotonic() >= end:
                return claimed

    def _release(self, claiming: Future[Claimed | None], worker_id: str) -> None:
        claimed = claiming.result()
        if claimed is not None:
            self._plane.release(claimed.id, worker_id, fence=claimed.fence)

    async def journal_read(
        self, id: str, *, since: int, timeout: float | None
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        part = SLICE if timeout is None else min(SLICE, timeout)

        def read(after: int) -> Iterator[tuple[int, bytes]]:
            """Call the plane only at the first step, which runs in a thread."""
            yield from self._plane.journal_read(id, since=after, timeout=part)

        frames = read(since)
        silent_since = time.monotonic()
        while True:
            try:
                frame = await _in_thread(partial(next, frames, None))
            except WaitTimeout:
                if timeout is not None and time.monotonic() - silent_since >= timeout:
                    raise
                frames = read(since)  # a generator is exhausted after it raises
                continue
            if frame is None:
                return
            yield frame
            since, silent_since = frame[0], time.monotonic()


def _waits_of(plane: Plane) -> Any:
    remote = capabilities(plane).remote
    return _ThreadWaits(plane) if remote is None else remote.native_async


class AsyncStream(Stream):
    """A `Stream` for ``async for``, returned by `Queue.stream`.

    Cancelling one step does not close the stream. The next step continues after the last frame.
    """

    _rows: AsyncGenerator[tuple[int, bytes], None] | None = None
    _loop: asyncio.AbstractEventLoop | None = None

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        while not self._finished:
            try:
                event = await self._read_async()
            except failures.FAILURES as error:
                failures.link(error, self.plane, self.id)
                raise
            if event is not None and event.kind == "value":
                return load(event.value, self.plane, self._journal)
        raise StopAsyncIteration

    async def _read_async(self) -> Event | None:
        """Read one frame and return the event that it completes. At the end, mark the stream as finished."""
        loop = asyncio.get_running_loop()
        try:
            if not self._exists:
                await _in_thread(self.check)
            if self._rows is None or self._loop is not loop:  # a finished loop has closed its generators
                waits = _waits_of(self.plane)
                self._rows = waits.journal_read(self._journal, since=self._last_seq, timeout=self.timeout)
                self._loop = loop
            row = await awake(anext(self._rows, None))
            if row is not None:
                seq, data = row[0], linked(self.plane, row[1])
                # Decoding a frame that refers to stored content reads that content, so it runs in a thread.
                return (
                    self._take(seq, data) if type(data) is bytes else await _in_thread(self._take, seq, data)
                )
            await _in_thread(self._raise_error)
            self._finished = True
        except asyncio.CancelledError as error:
            self._rows = None
            let_go(error, self._detached())
            raise
        except (InvocationFailed, InvocationCancelled):
            self._finished = True
            raise
        except BaseException:
            self._rows = None
            raise
        return None


class AsyncTopic:
    """A `Topic` for asyncio, returned by `Queue.topic`."""

    def __init__(self, name: str, *, dispatch: Plane) -> None:
        self.sync = Topic(name, dispatch=dispatch)
        self.name, self.plane = self.sync.name, self.sync.plane

    def __repr__(self) -> str:
        return f"AsyncTopic({self.name!r})"

    async def post(self, value: Any, final: bool = False) -> int:
        """Append a value, and return the sequence number of its last frame. See `Topic.post`."""
        return await _in_thread(self.sync.post, value, final=final)

    def stream(self, since: int = -1, timeout: float | None = 5.0) -> AsyncStream:
        """Return a stream for ``async for``. It raises `WaitTimeout` after `timeout` idle seconds."""
        return AsyncStream(self.plane, self.name, since=since, timeout=timeout, of_row=False)

    async def listen(
        self, since: int = -1, timeout: float | None = QUIET_SECONDS, with_seq: bool = False
    ) -> AsyncIterator[Any]:
        """Yield the topic's values until it is closed or silent. See `Topic.listen`."""
        stream = self.stream(since, timeout)
        try:
            async for value in stream:
                yield (stream.cursor, value) if with_seq else value
        except WaitTimeout:
            if timeout is QUIET_SECONDS and stream.cursor != since:
                raise


async def awake(waiting: Awaitable[T]) -> T:
    """Await `waiting`, and wake the event loop every `LOOK` seconds in the meantime."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def wake() -> None:
        nonlocal timer
        timer = loop.call_later(LOOK, wake)

    timer = loop.call_later(LOOK, wake)
    try:
        return await waiting
    finally:
        timer.cancel()


def let_go(error: asyncio.CancelledError, detached: Detached) -> None:
    """Add a note about the unfinished job to a cancelled wait's error. A notebook displays only that note.

    The error is not replaced. Both `asyncio.timeout` and Ctrl-C in a kernel cancel the task, and
    `asyncio.timeout` must get the original error back.
    """
    line = str(detached)
    error.add_note(line)
    shown: Any = error
    shown._render_traceback_ = lambda: [line]
