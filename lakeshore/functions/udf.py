"""The decorator `@udf`: a function that runs here when called, or on a queue's workers when submitted."""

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
from lakeshore.functions.reference import is_installed, reference_of
from lakeshore.functions.source import Kind, kind_of, label_of, signature_of
from lakeshore.functions.thunk import Options, Thunk
from lakeshore.planes.contract import check_name
from lakeshore.states import TERMINAL

if TYPE_CHECKING:
    from lakeshore.queues.sync import SyncQueue

P = ParamSpec("P")
R = TypeVar("R")

_QUEUE_OPTIONS = ("_key", "_priority", "_delay", "_parent", "_tags")
_CALL_OPTIONS = ("_retries", "_backoff", "_timeout", "_name")
_SUBMIT_OPTIONS = ("_queue", "_dispatch", *_QUEUE_OPTIONS, *_CALL_OPTIONS)


class UDF(BodyWrapper, Generic[P, R]):
    """A function that runs here when called, and elsewhere when submitted; made by `@udf`.

    A plain call runs here; with a queue, outside a job, it submits and waits. Inside a job it always runs
    there, so no job waits for another worker. `.local`, `.remote` and `.submit` choose, whatever the queue.

    Options of a submit start with an underscore, since every other keyword is the body's:
    ``_queue _key _priority _delay _parent _tags _dispatch _retries _backoff _timeout _name``.

    Attributes
    ----------
    fn : callable
        The undecorated function.
    queue : str, SyncQueue or None
        Where calls go.
    options : Options
        Transport, retries, backoff, timeout, name.
    kind : {"sync", "async", "generator", "asyncgen"}
        The body's kind.
    """

    def __init__(
        self, fn: Callable[P, R], queue: str | SyncQueue | None = None, options: Options | None = None
    ) -> None:
        if not callable(fn):
            raise TypeError(f"udf: {fn!r} is not callable")
        if isinstance(fn, (staticmethod, classmethod)):
            raise TypeError(f"udf: put @{type(fn).__name__} above @udf, not below it")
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
        # a child process of the script finds a function of the script by name; any other process loads it
        from lakeshore.functions.pickler import dumps

        return _find_or_load, (self.__module__, self.__qualname__, dumps(self.by_parts()))

    def by_parts(self) -> tuple[Any, ...]:
        """Return ``(callable, arguments)`` that make this UDF again; a by-value pickle holds them."""
        # the name of the queue is enough: its plane cannot leave this process
        return UDF, (self.fn, getattr(self.queue, "name", self.queue), self.options)

    def thunk_options(self) -> Options:
        """Return the options of a thunk of this function."""
        return self.options

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run here; with a queue and outside a job, submit and wait.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            When the job failed or was cancelled.
        KeyContractError
            When the body runs here and a written key is not returned.
        """
        if self.queue is None or current().invocation_id is not None:
            return cast(R, call_local(self.fn, args, kwargs))
        return cast(R, self.remote(*args, **kwargs))

    def local(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the body here, in a scope with keys of its own, and return what it returns."""
        return cast(R, call_local(self.fn, args, kwargs))

    def submit(self, *args: Any, **kwargs: Any) -> str:
        """Submit the call and return its id at once.

        Parameters
        ----------
        *args, **kwargs
            The body's arguments, and options that start with an underscore: ``_queue`` (name or
            queue), ``_key``, ``_priority``, ``_delay`` (seconds), ``_parent`` (id), ``_tags``, ``_dispatch``
            (plane), ``_retries``, ``_backoff``, ``_timeout`` (seconds), ``_name``.

        Raises
        ------
        TypeError
            When the arguments do not fit the body, before anything is stored.
        ValueError
            When no queue was given, or an option has a value that it cannot have.
        CaptureError, PackError
            When function or arguments cannot travel.
        """
        place, changes, arguments = self._split(kwargs)
        q = self._queue(kwargs)
        return q.submit(Thunk(self, args, arguments, self.options.updated(**changes)), **place)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit the call and wait for it; takes what `submit` takes.

        Returns
        -------
        Any
            The result; for an async body an awaitable of it; for a generator an iterator over what
            it yields, as it comes; for an async generator an async iterator.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            When the job failed or was cancelled.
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
        """Submit one call for each item, in one transaction, and return an iterator over the results.

        All calls are submitted before this returns; with `_max_in_flight` that many, then one for each result
        taken. A failed item raises when its turn comes; the others run on, and the next ``next`` returns the
        next result. The iterator's `ids` are the jobs', in the items' order.

        Parameters
        ----------
        iterable : iterable
            Each item is the body's one argument.
        _max_in_flight : int, optional
            The most calls whose results are not taken yet. Default: no limit.
        _ordered : bool
            Results in the items' order (the default), or as they finish.
        _return_exceptions : bool
            Return the error of a failed item in place of its result. Default False: raise it.
        **options
            Those of `submit`, except ``_key``.

        Raises
        ------
        InvocationFailed, InvocationCancelled
            By the iterator, when a job failed or was cancelled.
        """
        if _max_in_flight is not None and (not isinstance(_max_in_flight, int) or _max_in_flight < 1):
            raise ValueError(
                f"_max_in_flight {_max_in_flight!r}: wants an int of at least 1; None is no limit"
            )
        place, changes, extra = self._split(options)
        if extra:
            raise TypeError(
                f"{label_of(self.fn)}.map() got {next(iter(extra))!r}: it takes items and _options only"
            )
        if "key" in place:
            raise TypeError(
                "map(): one _key cannot name many calls. Submit each with its own: f.submit(x, _key=...)"
            )
        q, chosen = self._queue(options), self.options.updated(**changes)
        thunks = (Thunk(self, (item,), {}, chosen) for item in iterable)

        def submit(count: int | None) -> list[str]:
            return q.submit_many(list(itertools.islice(thunks, count)), **place)

        return Results(
            q, submit, in_flight=_max_in_flight, ordered=_ordered, return_exceptions=_return_exceptions
        )

    def _split(self, given: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
        """Return the arguments of `SyncQueue.submit`, the changed `Options`, and the body's own arguments."""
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
                f"{label_of(self.fn)}() has no queue to go to. Decorate it with @udf(queue='name'), "
                "or give one: .submit(..., _queue='name')"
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
) -> Any:
    """Decorate a function to run here or on a queue's workers: ``@udf`` or ``@udf(queue="gpu")``.

    Parameters
    ----------
    queue : str or SyncQueue, optional
        Where calls go. Default None: a plain call runs here.
    transport : {"auto", "ref", "pickle"}
        By reference where another process can import it, else by value (the default); or always one of them.
    retries : int, optional
        Attempts after the first, 0 to 100. Default: the worker's.
    backoff : float, optional
        Base of the delay between attempts, seconds. Default: the worker's.
    timeout : float, optional
        Seconds that one attempt may run. Default: no limit.
    name : str, optional
        The name shown to people. Default: the function's.

    Returns
    -------
    UDF
        Callable like the function, with ``.local .remote .submit .map``.

    Raises
    ------
    ValueError
        When an option has a value that it cannot have.
    TypeError
        When the decorated object is not callable.
    """
    options = Options(retries=retries, backoff=backoff, timeout=timeout, name=name, transport=transport)
    if isinstance(queue, str):
        check_name(queue, "queue")
    if isinstance(fn, str):
        raise TypeError(f"udf({fn!r}): name the queue by keyword: @udf(queue={fn!r})")
    return functools.partial(UDF, queue=queue, options=options) if fn is None else UDF(fn, queue, options)


_STATUS_READS = 64
_STATUS_INTERVAL = 0.05
_JOB_ERRORS = (InvocationFailed, InvocationCancelled, UnknownInvocation, UnpackError)


class Results(Iterator[Any]):
    """The results of a `map`: each `next` returns one.

    A job that failed or was cancelled raises in its turn, and the next `next` goes on with the others.
    Nothing is lost by stopping early: the jobs run on, and `ids` names them.

    Attributes
    ----------
    ids : list of str
        The jobs submitted so far, in the items' order.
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
        return f"<results of {len(self.ids)} jobs on {self._q.name!r}, {count} of them not taken yet>"

    def __next__(self) -> Any:
        if self._submit_error is not None:
            error, self._submit_error = self._submit_error, None
            raise error
        try:
            return self._next()
        except _JOB_ERRORS as error:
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
        from lakeshore.queues import stream  # needs the planes, which decorating does not

        watch = stream.Watch(self._q.plane)
        while self._open or self._ended:
            # a read of some jobs' states; the next one reads others
            for _ in range(0 if self._ended else min(_STATUS_READS, len(self._open))):
                self._open.rotate(-1)
                row = self._q.status(self._open[-1])
                if row is None or row["state"] in TERMINAL:
                    self._ended.append(self._open.pop())
            if self._ended:
                return self._take(self._ended, None)
            with contextlib.suppress(WaitTimeout):
                # the job submitted first is the likeliest to end next
                return self._take(self._open, _STATUS_INTERVAL)
            stream.warn(self._open[0], watch.check(self._open[0]))
        raise StopIteration

    def _take(self, jobs: deque[str], timeout: float | None) -> Any:
        """Return the first job's result, and submit the next item; an interrupted job stays in `jobs`."""
        try:
            result = self._q.result(jobs[0], timeout=timeout)
        except _JOB_ERRORS:
            jobs.popleft()
            self._submit_next()
            raise
        jobs.popleft()
        self._submit_next()
        return result

    def _submit_next(self) -> None:
        if self._all_submitted:
            return
        try:
            ids = self._submit(1)
        except Exception as error:  # noqa: BLE001 - of the user's iterable; raised by the next `next`, after this result
            self._submit_error, self._all_submitted = error, True
            return
        self._all_submitted = not ids
        self.ids += ids
        self._open.extend(ids)
