"""The `@udf` decorator, for functions that can run locally or be submitted to a queue."""

from __future__ import annotations

import contextlib
import difflib
import functools
import itertools
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from types import MethodType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast, overload

from lakeshore.analysis.modules import is_installed
from lakeshore.context import current
from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    UnknownInvocation,
    UnpackError,
    WaitTimeout,
)
from lakeshore.functions.body import BodyWrapper, call_local
from lakeshore.functions.options import Options
from lakeshore.functions.reference import reference_of
from lakeshore.functions.source import Kind, kind_of, label_of, signature_of
from lakeshore.functions.thunk import Thunk
from lakeshore.planes.contract import check_name
from lakeshore.states import TERMINAL

if TYPE_CHECKING:
    from lakeshore.queues.sync import SyncQueue

P = ParamSpec("P")
R = TypeVar("R")

_QUEUE_OPTIONS = ("_key", "_priority", "_delay", "_parent", "_tags")
_CALL_OPTIONS = ("_retries", "_backoff", "_timeout", "_name", "_ranks", "_resume")
_SUBMIT_OPTIONS = ("_queue", "_dispatch", *_QUEUE_OPTIONS, *_CALL_OPTIONS)


class UDF(BodyWrapper, Generic[P, R]):
    """A function that can run locally or as a job on a queue. Create one with `@udf`.

    If the function has a queue, calling it submits a job and waits for the result. Otherwise it runs locally.
    Inside a job, a call always runs locally, so that a job never waits for another worker. To choose
    explicitly, use `local`, `remote` or `submit`.

    Submit options start with an underscore, because all other keywords are passed to the function:
    ``_queue _key _priority _delay _parent _tags _dispatch _retries _backoff _timeout _name _ranks _resume``.

    Attributes
    ----------
    fn : callable
        The undecorated function.
    queue : str, SyncQueue or None
        The queue that calls are submitted to.
    options : Options
        The transport, retries, backoff, timeout, name, ranks and resume given to the decorator.
    kind : {"sync", "async", "generator", "asyncgen"}
        The kind of the undecorated function.
    """

    def __init__(
        self, fn: Callable[P, R], queue: str | SyncQueue | None = None, options: Options | None = None
    ) -> None:
        if not callable(fn):
            raise TypeError(f"udf() expected a callable, got {fn!r}.")
        if isinstance(fn, (staticmethod, classmethod)):
            raise TypeError(
                f"the decorators are in the wrong order: put @{type(fn).__name__} above @udf, not below it"
            )
        functools.update_wrapper(self, fn)
        self.fn: Callable[P, R] = fn.fn if isinstance(fn, UDF) else fn
        self.queue = queue
        self.options = options or Options()
        self.kind: Kind = kind_of(fn)

    def __repr__(self) -> str:
        queue = "" if self.queue is None else f" on {getattr(self.queue, 'name', self.queue)!r}"
        return f"<udf {label_of(self.fn)}{queue}>"

    def __get__(self, instance: object, owner: type | None = None) -> UDF[..., R]:
        if instance is None:
            return self
        return UDF(MethodType(self.fn, instance), self.queue, self.options)

    def __reduce__(self) -> str | tuple[Any, ...]:
        name = reference_of(self)
        module = sys.modules.get(getattr(self, "__module__", None) or "")
        if name is not None and module is not None and is_installed(module):
            return name[1]
        if getattr(module, getattr(self, "__qualname__", ""), None) is not self:
            return self.by_parts()
        # A child process of the script finds the function by name. Any other process loads it by value.
        from lakeshore.functions.pickler import dumps

        return _find_or_load, (self.__module__, self.__qualname__, dumps(self.by_parts()))

    def by_parts(self) -> tuple[Any, ...]:
        """Return the ``(callable, arguments)`` pair that rebuilds this UDF from a by-value pickle."""
        # Only the queue's name is included, because its plane cannot be pickled.
        return UDF, (self.fn, getattr(self.queue, "name", self.queue), self.options)

    def thunk_options(self) -> Options:
        """Return the options that `thunk` applies to calls of this function."""
        return self.options

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Submit the call and wait for its result, or run locally if there is no queue or inside a job.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            If the job failed or was cancelled.
        KeyContractError
            If the function runs locally and does not return the key of a file that it wrote.
        """
        if self.queue is None or current().invocation_id is not None:
            return cast(R, call_local(self.fn, args, kwargs))
        return cast(R, self.remote(*args, **kwargs))

    def local(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function in this process, even if it has a queue, and return its result.

        The keys of the files that it writes are tracked separately from the caller's.
        """
        return cast(R, call_local(self.fn, args, kwargs))

    def submit(self, *args: Any, **kwargs: Any) -> str:
        """Submit the call as a job, without waiting for it.

        Parameters
        ----------
        *args, **kwargs
            The function's arguments, and options that start with an underscore. ``_queue`` (a name or a
            queue) and ``_dispatch`` (a plane) select the queue. ``_key``, ``_priority``, ``_delay``
            (seconds), ``_parent`` (a job id) and ``_tags`` are as in `SyncQueue.submit`. ``_retries``,
            ``_backoff``, ``_timeout`` (seconds), ``_name``, ``_ranks`` and ``_resume`` override the
            decorator's options.

        Returns
        -------
        str
            The job id.

        Raises
        ------
        TypeError
            If the arguments do not match the function's signature. Nothing is stored.
        ValueError
            If no queue was given, or if an option has an invalid value.
        CaptureError, PackError
            If the function or its arguments cannot be serialized.
        """
        place, changes, arguments = self._split(kwargs)
        q = self._queue(kwargs)
        return q.submit(Thunk(self, args, arguments, self.options.updated(**changes)), **place)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit the call as a job and wait for its result. Accepts the same arguments as `submit`.

        Returns
        -------
        Any
            The result. An async function returns an awaitable instead. A generator returns an iterator over
            the values as they are yielded, and an async generator returns an async iterator.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            If the job failed or was cancelled.
        """
        place, changes, arguments = self._split(kwargs)
        thunk = Thunk(self, args, arguments, self.options.updated(**changes))
        q = self._queue(kwargs)
        if self.kind == "async":
            return _awaited_result(q, thunk, place)
        if self.kind == "asyncgen":
            return _async_values(q, thunk, place)
        id = q.submit(thunk, **place)
        return q.stream(id, timeout=None) if self.kind == "generator" else q.result(id, timeout=None)

    def map(
        self,
        iterable: Iterable[Any],
        *,
        _max_in_flight: int | None = None,
        _ordered: bool = True,
        _return_exceptions: bool = False,
        **options: Any,
    ) -> Results:
        """Submit one job per item, in a single transaction, and return an iterator over the results.

        By default, all jobs are submitted before this method returns. If a job fails, the iterator raises its
        error in place of that result. The other jobs continue, and you can keep iterating.

        Parameters
        ----------
        iterable : iterable
            The items. Each one is passed to the function as its only argument.
        _max_in_flight : int, optional
            The maximum number of submitted jobs whose results have not been consumed. Each consumed result
            submits the next item. By default there is no limit.
        _ordered : bool
            If True (the default), return results in the order of the items. If False, return them as the jobs
            finish.
        _return_exceptions : bool
            If True, return the error of a failed job instead of raising it. Defaults to False.
        **options
            The options of `submit`, except ``_key``.

        Returns
        -------
        Results
            An iterator over the results. Its `ids` attribute lists the job ids in the order of the items.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            Raised by the iterator if a job failed or was cancelled.
        """
        if _max_in_flight is not None and (not isinstance(_max_in_flight, int) or _max_in_flight < 1):
            raise ValueError(
                f"_max_in_flight must be an integer >= 1, or None for no limit, got {_max_in_flight!r}."
            )
        place, changes, extra = self._split(options)
        if extra:
            raise TypeError(
                f"{label_of(self.fn)}.map() got an unexpected keyword argument {next(iter(extra))!r}. map() "
                "only accepts job options, such as _queue, and does not pass keyword arguments to the "
                "function. To pass keyword arguments, call submit() for each item."
            )
        if "key" in place:
            raise TypeError(
                "map() does not support _key, because each job needs its own key. Submit the items "
                "separately: f.submit(x, _key=...)"
            )
        q, chosen = self._queue(options), self.options.updated(**changes)
        thunks = (Thunk(self, (item,), {}, chosen) for item in iterable)

        def submit(count: int | None) -> list[str]:
            return q.submit_many(list(itertools.islice(thunks, count)), **place)

        return Results(
            q, submit, in_flight=_max_in_flight, ordered=_ordered, return_exceptions=_return_exceptions
        )

    def _split(self, given: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
        """Split keywords into arguments for `SyncQueue.submit`, `Options` and the function itself."""
        arguments = {name: value for name, value in given.items() if name not in _SUBMIT_OPTIONS}
        for name in arguments:
            near = difflib.get_close_matches(name, _SUBMIT_OPTIONS, 1, 0.8) if name.startswith("_") else []
            if near and name not in signature_of(self.fn).parameters:
                label = label_of(self.fn)
                raise TypeError(f"{label}.submit() has no option {name!r}. Did you mean {near[0]!r}?")
        place = {name[1:]: given[name] for name in _QUEUE_OPTIONS if given.get(name) is not None}
        return place, {name[1:]: given.get(name) for name in _CALL_OPTIONS}, arguments

    def _queue(self, options: dict[str, Any]) -> SyncQueue:
        from lakeshore.queues.sync import SyncQueue  # loads the planes, which `@udf` does not need

        queue, plane = options.get("_queue", self.queue), options.get("_dispatch")
        if queue is None:
            raise ValueError(
                f"{label_of(self.fn)}() has no queue. Decorate it with @udf(queue='name'), "
                "or pass a queue: .submit(..., _queue='name')"
            )
        if isinstance(queue, str) or plane is not None:
            return SyncQueue(queue if isinstance(queue, str) else queue.name, dispatch=plane)
        return cast("SyncQueue", queue)


def _find_or_load(module: str, qualname: str, parts: bytes) -> UDF[..., Any]:
    known = getattr(sys.modules.get(module), qualname, None)
    if isinstance(known, UDF):
        return known
    from lakeshore.functions.pickler import loads

    make, arguments = loads(parts)
    return cast("UDF[..., Any]", make(*arguments))


async def _awaited_result(q: SyncQueue, thunk: Thunk, place: dict[str, Any]) -> Any:
    from lakeshore.queues.aio import Queue

    queue = Queue(q.name, dispatch=q.plane)
    return await queue.result(await queue.submit(thunk, **place), timeout=None)


async def _async_values(q: SyncQueue, thunk: Thunk, place: dict[str, Any]) -> AsyncIterator[Any]:
    from lakeshore.queues.aio import Queue

    queue = Queue(q.name, dispatch=q.plane)
    async for value in queue.stream(await queue.submit(thunk, **place), timeout=None):
        yield value


@overload
def udf(fn: Callable[P, R], /) -> UDF[P, R]: ...
@overload
def udf(
    fn: None = None,
    /,
    *,
    queue: str | SyncQueue | None = None,
    transport: str = "auto",
    retries: int | None = None,
    backoff: float | None = None,
    timeout: float | None = None,
    name: str | None = None,
    ranks: int | None = None,
    resume: bool | None = None,
) -> Callable[[Callable[P, R]], UDF[P, R]]: ...
def udf(
    fn: Callable[..., Any] | None = None,
    /,
    *,
    queue: str | SyncQueue | None = None,
    transport: str = "auto",
    retries: int | None = None,
    backoff: float | None = None,
    timeout: float | None = None,
    name: str | None = None,
    ranks: int | None = None,
    resume: bool | None = None,
) -> Any:
    """Decorate a function so that it can run locally or as a job on a queue.

    Use it as ``@udf`` or with options, as in ``@udf(queue="gpu")``. The function can be sync or async, and it
    can be a generator.

    Parameters
    ----------
    queue : str or SyncQueue, optional
        The queue that calls are submitted to. Without a queue, calling the function runs it locally.
    transport : {"auto", "ref", "pickle"}
        How the function is sent to workers. "ref" sends its module and name, and "pickle" sends it by value.
        "auto" (the default) sends a reference if other processes can import the function, else a pickle.
    retries : int, optional
        How many times to retry a job after it fails, from 0 to 100. Defaults to the worker's setting.
    backoff : float, optional
        The base delay between attempts, in seconds. Defaults to the worker's setting.
    timeout : float, optional
        The maximum run time of one attempt, in seconds. By default there is no limit.
    name : str, optional
        The display name of its jobs. Defaults to the name of the function.
    ranks : int, optional
        Run each job in this many new processes, as under ``torchrun``. A local call has only one process.
    resume : bool, optional
        Take snapshots while a job runs, and continue from the latest one after a crash.

    Returns
    -------
    UDF
        A callable with the function's signature and the methods `local`, `remote`, `submit` and `map`.

    Raises
    ------
    ValueError
        If an option has an invalid value.
    TypeError
        If the decorated object is not callable.

    Examples
    --------
    >>> @udf(queue="gpu", retries=2)
    ... def square(x):
    ...     return x * x
    >>> square.local(3)  # runs in this process
    9
    >>> square(3)  # runs on a worker of the queue "gpu"
    9
    >>> id = square.submit(3)  # returns without waiting
    """
    options = Options(
        retries=retries,
        backoff=backoff,
        timeout=timeout,
        name=name,
        transport=transport,
        ranks=ranks,
        resume=resume,
    )
    if isinstance(queue, str):
        check_name(queue, "queue")
    if isinstance(fn, str):
        raise TypeError(
            f"udf() expected a function, got {fn!r}. To set the queue, pass its name as a keyword argument: "
            f"@udf(queue={fn!r})"
        )
    return functools.partial(UDF, queue=queue, options=options) if fn is None else UDF(fn, queue, options)


_STATUS_READS = 64
_STATUS_INTERVAL = 0.05
_JOB_ERRORS = (InvocationFailed, InvocationCancelled, UnknownInvocation, UnpackError)


class Results(Iterator[Any]):
    """An iterator over the results of `UDF.map`.

    If a job failed or was cancelled, `next` raises its error, and the following `next` continues with the
    remaining jobs. If you stop iterating early, the submitted jobs keep running, and you can get their
    results later through `ids`.

    Attributes
    ----------
    ids : list of str
        The ids of the jobs submitted so far, in the order of the items.
    """

    def __init__(
        self,
        q: SyncQueue,
        submit: Callable[[int | None], list[str]],
        *,
        in_flight: int | None,
        ordered: bool,
        return_exceptions: bool,
    ) -> None:
        self._q, self._submit = q, submit
        self._next = self._in_order if ordered else self._as_finished
        self._return_exceptions = return_exceptions
        self._submit_error: Exception | None = None
        self.ids = submit(in_flight)
        self._open = deque(self.ids)
        self._ended: deque[str] = deque()
        self._all_submitted = in_flight is None

    def __repr__(self) -> str:
        count = len(self._open) + len(self._ended)
        return f"<results of {len(self.ids)} jobs on {self._q.name!r}, {count} not consumed yet>"

    def __next__(self) -> Any:
        if self._submit_error is not None:
            error, self._submit_error = self._submit_error, None
            raise error
        try:
            return self._next()
        except _JOB_ERRORS as error:
            error.__traceback__ = None  # the message has the job's own frames
            if self._return_exceptions:
                return error
            raise
        except KeyboardInterrupt:
            raise Detached.of(*self._open) from None

    def _in_order(self) -> Any:
        if not self._open:
            raise StopIteration
        return self._take(self._open, None)

    def _as_finished(self) -> Any:
        from lakeshore.operations.wait import Watch, warn  # loads the planes, unlike `@udf` itself

        watch = Watch(self._q.plane)
        while self._open or self._ended:
            # Check a limited number of jobs per round, rotating through all of them.
            for _ in range(0 if self._ended else min(_STATUS_READS, len(self._open))):
                self._open.rotate(-1)
                row = self._q.status(self._open[-1])
                if row is None or row["state"] in TERMINAL:
                    self._ended.append(self._open.pop())
            if self._ended:
                return self._take(self._ended, None)
            with contextlib.suppress(WaitTimeout):
                # The oldest job is the most likely to finish next.
                return self._take(self._open, _STATUS_INTERVAL)
            warn(self._open[0], watch.check(self._open[0]))
        raise StopIteration

    def _take(self, jobs: deque[str], timeout: float | None) -> Any:
        """Return the first job's result and submit the next item. If interrupted, the job stays in `jobs`."""
        try:
            result = self._q.result(jobs[0], timeout=timeout)
        except _JOB_ERRORS:
            self._replace_first(jobs)
            raise
        self._replace_first(jobs)
        return result

    def _replace_first(self, jobs: deque[str]) -> None:
        jobs.popleft()
        if self._all_submitted:
            return
        try:
            ids = self._submit(1)
        except Exception as error:  # noqa: BLE001 - from the user's iterable; the following `next` raises it
            self._submit_error, self._all_submitted = error, True
            return
        self._all_submitted = not ids
        self.ids += ids
        self._open.extend(ids)
