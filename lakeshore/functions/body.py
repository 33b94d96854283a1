"""Runs a job function of any kind to completion: sync, async, generator or async generator.

The kind is determined from the return value, so partials, methods and wrappers need no special handling.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterator,
    Mapping,
    Sequence,
)
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context, copy_context
from functools import partial
from types import coroutine
from typing import Any, NoReturn

from lakeshore.analysis.primitives import PLAIN_TYPES
from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.context import BodyContext, RunContext, active_context, child, current
from lakeshore.functions.yields import Yields
from lakeshore.keys import strings


class BodyWrapper:
    """Base class for callables that wrap a job function `fn`, such as a UDF. `run_body` unwraps them."""

    fn: Callable[..., Any]

    def by_parts(self) -> tuple[Any, ...]:
        """Return the ``(callable, arguments)`` pair that rebuilds this wrapper from a by-value pickle."""
        raise NotImplementedError


def run_body(
    fn: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    emit: Callable[[Any], None],
    check: Callable[[Any, list[str]], None] | None = None,
    forked: Callable[[BaseException | None], NoReturn] | None = None,
    manifest: Callable[[Yields], Any] = Yields.manifest,
    yields: Yields | None = None,
) -> Any:
    """Run `fn` to completion in the current run context and return its result.

    An async function gets its own event loop, in a helper thread if this thread already runs a loop.
    `emit` is called with each value as soon as a generator yields it. The generator is closed if its job is
    cancelled or `emit` raises. If a generator yields only file keys and returns None, its result is those
    keys.

    Parameters
    ----------
    check : callable, optional
        Called with the result and the yielded keys. Defaults to `RunContext.check_keys`.
    forked : callable, optional
        Called with None or the exception if an async function finishes in a process that it forked. It must
        exit that process, because the child's copy of the event loop shares file descriptors with the parent.
    manifest : callable, optional
        Computes the result of a generator that returned None.
    yields : Yields, optional
        Receives the yielded keys, if `fn` runs a generator itself.

    Raises
    ------
    KeyContractError
        If a written key was neither returned nor yielded, or if its file does not exist.
    JobCancelled
        If the job was cancelled while the function was running.
    """
    if isinstance(fn, BodyWrapper):
        fn = fn.fn
    with carrying():
        result = fn(*args, **kwargs)
        while type(result) not in PLAIN_TYPES:
            if isinstance(result, Generator):
                yields = yields or Yields()
                result = run_generator(result, emit, yields)
            elif isinstance(result, AsyncGenerator):
                yields = yields or Yields()
                result = _in_loop(_run_async_generator(result, emit, yields), forked)
            elif isinstance(result, Coroutine):
                result = _in_loop(result, forked)
            elif hasattr(type(result), "__await__"):
                result = _in_loop(_await(result), forked)
            else:
                break
    if result is None and yields is not None:
        result = manifest(yields)
    if check is not None:
        check(result, sorted(yields.keys) if yields else [])
    else:
        current().check_keys(result, yields.keys if yields else frozenset())
    return result


def run_generator(generator: Generator[Any, Any, Any], emit: Callable[[Any], None], yields: Yields) -> Any:
    """Pass each value of a generator to `yields` and to `emit`, and return its result."""
    advance: Callable[[], Any] = generator.__next__
    with closing_on_error(generator):
        while True:
            try:
                while True:
                    try:
                        value = advance()
                    except StopIteration as stop:
                        return stop.value
                    advance = generator.__next__
                    yields.add(value)
                    emit(value)
            except KeyboardInterrupt:
                if not getattr(generator, "gi_suspended", False):
                    raise
                # It came between two steps, but only the generator can catch it.
                advance = partial(generator.throw, KeyboardInterrupt)


@contextmanager
def closing_on_error(generator: Generator[Any, Any, Any]) -> Iterator[None]:
    """Close a generator if the block raises."""
    try:
        yield
    except BaseException as error:
        try:
            generator.close()
        except Exception as second:  # noqa: BLE001 - the job fails with the first error
            error.add_note(f"closing the generator raised {type(second).__name__}: {second}")
        raise


async def _run_async_generator(
    generator: AsyncGenerator[Any, Any], emit: Callable[[Any], None], yields: Yields
) -> None:
    advance: Callable[[], Awaitable[Any]] = generator.__anext__
    try:
        while True:
            try:
                value = await advance()
            except StopAsyncIteration:
                return
            advance = generator.__anext__
            try:
                yields.add(value)
                emit(value)
            except KeyboardInterrupt:  # as in `run_generator`
                advance = partial(generator.athrow, KeyboardInterrupt)
    except BaseException as error:
        try:
            await generator.aclose()
        except Exception as second:  # noqa: BLE001 - the job fails with the first error
            error.add_note(f"closing the async generator raised {type(second).__name__}: {second}")
        raise


async def _await(value: Awaitable[Any]) -> Any:
    return await value


def _in_loop(
    body: Coroutine[Any, Any, Any], forked: Callable[[BaseException | None], NoReturn] | None
) -> Any:
    from lakeshore.functions.event_loop import in_loop  # loads asyncio, which most workers never need

    return in_loop(body, forked)


class carrying:
    """A context manager that passes the run context on to threads and thread pools used inside it.

    An asynchronous exception can interrupt a job function at any line, even just before `__exit__`, so a
    counter would be unreliable. Instead, the function counts as running for as long as its `carrying` object
    is alive, which is until its stack frame is released.
    """

    __slots__ = ("__weakref__",)

    def __enter__(self) -> None:
        _patches.enter(self)

    def __exit__(self, *exc_info: object) -> None:
        _patches.leave(self)


class _Patches:
    """Patches `Thread.start` and `ThreadPoolExecutor.submit` while at least one job function is running."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._holder = 0
        self._bodies: set[weakref.ref[carrying]] = set()  # faster than a WeakSet
        self._start: Callable[..., None] = threading.Thread.start
        self._submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
        self._our_start: Callable[..., None] | None = None
        self._our_submit: Callable[..., Any] | None = None
        posix.after_fork(self._in_child)

    def enter(self, body: carrying) -> None:
        if self._is_locked_here():
            return
        with self._lock:
            self._holder = threading.get_ident()
            if not self._bodies:
                self._remove()
                self._install()
            self._bodies.add(weakref.ref(body, self._bodies.discard))

    def leave(self, body: carrying) -> None:
        if self._is_locked_here():
            return
        with self._lock:
            self._holder = threading.get_ident()
            self._bodies.discard(weakref.ref(body))
            if not self._bodies:
                self._remove()

    def _is_locked_here(self) -> bool:
        """Return whether this thread holds the lock. Garbage collection can re-enter the locked sections."""
        return self._lock.locked() and self._holder == threading.get_ident()

    def _in_child(self) -> None:
        self._lock = Lock()  # another thread may have held it

    def _remove(self) -> None:
        # If other code has wrapped our patch, both stay in place and ours just calls the original.
        if threading.Thread.start is self._our_start:
            threading.Thread.start = self._start  # type: ignore[method-assign]
        if ThreadPoolExecutor.submit is self._our_submit:
            ThreadPoolExecutor.submit = self._submit  # type: ignore[method-assign]

    def _install(self) -> None:
        start: Callable[[threading.Thread], None] = threading.Thread.start
        submit: Callable[..., Any] = ThreadPoolExecutor.submit

        def carrying_start(thread: threading.Thread) -> None:
            if (
                self._bodies
                and self._our_start is carrying_start
                and thread.ident is None
                and getattr(thread, "_context", None) is None  # Python 3.14 accepts an explicit context
                and active_context()
            ):
                context = copy_context()
                run = thread.run

                def run_in_context() -> None:
                    vars(thread).pop("run", None)
                    context.run(run)

                vars(thread)["run"] = run_in_context  # a subclass may reject assignments to its attributes
            start(thread)

        def carrying_submit(
            pool: ThreadPoolExecutor, fn: Callable[..., Any], /, *args: Any, **kwargs: Any
        ) -> Any:
            if not (self._bodies and self._our_submit is carrying_submit and active_context()):
                return submit(pool, fn, *args, **kwargs)
            # A thread that the pool starts here outlives the job, so it must not inherit the job's context.
            if _has_interpreters(pool):
                return Context().run(submit, pool, fn, *args, **kwargs)
            return Context().run(submit, pool, copy_context().run, fn, *args, **kwargs)

        self._start, self._submit = start, submit
        self._our_start, self._our_submit = carrying_start, carrying_submit
        threading.Thread.start = carrying_start  # type: ignore[method-assign, assignment]
        ThreadPoolExecutor.submit = carrying_submit  # type: ignore[method-assign, assignment]


def _has_interpreters(pool: ThreadPoolExecutor) -> bool:
    """Return whether the pool runs functions in subinterpreters, which cannot receive a context."""
    module: Any = sys.modules.get("concurrent.futures.interpreter")
    return module is not None and isinstance(pool, module.InterpreterPoolExecutor)


_patches = _Patches()


def call_local(fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call `fn` in this process, tracking its written keys separately from the caller's.

    A generator function returns a generator and an async function returns a coroutine, as in a plain call.
    Each step runs in a separate run context, so scopes that the function opens never affect the caller, even
    if the generator is abandoned.

    Raises
    ------
    KeyContractError
        If a written key is neither returned nor yielded, or if its file does not exist. A generator raises
        this when it is exhausted, and a coroutine when it is awaited.
    """
    with child() as run, carrying():
        result = fn(*args, **kwargs)
        if isinstance(result, Generator):
            return _generator(result, BodyContext(), run)
        if isinstance(result, AsyncGenerator):
            return _AsyncBody(result, BodyContext(), run)
        if isinstance(result, Coroutine):
            return _coroutine(result, BodyContext(), run)
    run.check_keys(result)
    return result


def _step(context: BodyContext, advance: Callable[..., Any], *args: Any) -> Any:
    with carrying():
        return context.run(advance, *args)


@coroutine
def _stepped(body: Any, context: BodyContext, keys: set[str] | None = None) -> Generator[Any, Any, Any]:
    """Act like ``yield from body``, but run each step in `context`, and collect the yielded `keys`."""
    advance, argument = body.send, None
    while True:
        try:
            value = _step(context, advance, argument)
        except StopIteration as stop:
            return stop.value
        if keys is not None:
            keys.update(strings(value))
        try:
            argument = yield value
            advance = body.send
        except GeneratorExit:
            _step(context, body.close)
            raise
        except BaseException as thrown:  # noqa: BLE001 - forwarded to the body by `throw`
            advance, argument = body.throw, thrown


def _generator(
    body: Generator[Any, Any, Any], context: BodyContext, run: RunContext
) -> Generator[Any, Any, Any]:
    keys: set[str] = set()
    try:
        result = yield from _stepped(body, context, keys)
    finally:
        _step(context, body.close)
    run.check_keys(result, keys)
    return result


async def _coroutine(body: Coroutine[Any, Any, Any], context: BodyContext, run: RunContext) -> Any:
    result = await _stepped(body.__await__(), context)
    run.check_keys(result)
    return result


class _AsyncBody(AsyncGenerator[Any, Any]):
    """Wraps an async generator so that its steps run in a separate context.

    This is a class because an event loop finalizes every native async generator, and it should finalize only
    the user's.
    """

    def __init__(self, body: AsyncGenerator[Any, Any], context: BodyContext, run: RunContext) -> None:
        self._body, self._context, self._run = body, context, run
        self._keys: set[str] = set()

    async def _advance(self, step: Awaitable[Any]) -> Any:
        try:
            value = await _stepped(step.__await__(), self._context)
        except StopAsyncIteration:
            self._run.check_keys(None, self._keys)
            raise
        self._keys.update(strings(value))
        return value

    async def asend(self, value: Any) -> Any:
        return await self._advance(self._body.asend(value))

    async def athrow(self, *error: Any) -> Any:
        return await self._advance(self._body.athrow(*error))

    async def aclose(self) -> None:
        await _stepped(self._body.aclose().__await__(), self._context)
