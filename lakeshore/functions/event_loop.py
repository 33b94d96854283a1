"""Runs an async job function in its own event loop, and cancels it when the job is cancelled."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Generator
from contextvars import copy_context
from types import coroutine
from typing import Any, NoReturn

from lakeshore.base import interrupts
from lakeshore.context import current
from lakeshore.errors import JobCancelled

CHECK_INTERVAL = 0.1
"""Seconds between checks of `run.cancelled` while an async function is waiting."""
_STOP_WAIT = 5.0


class _Loop:
    """Runs one coroutine in an event loop, and cancels it when the job is cancelled.

    An interrupt is raised only in that coroutine. Within the loop's own code, it could lose a task's wake-up.
    """

    def __init__(self, forked: Callable[[BaseException | None], NoReturn] | None) -> None:
        self._stop = False
        self._is_woken = False  # whether the task was cancelled only to end its wait for an interrupt
        self._run = current()
        self._forked = forked

    def stop(self) -> None:
        """Cancel the coroutine at the next check. Safe to call from any thread."""
        self._stop = True

    def run(self, body: Coroutine[Any, Any, Any]) -> Any:
        with interrupts.postponed(), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            return runner.run(self._run_until_cancelled(body))

    async def _run_until_cancelled(self, body: Coroutine[Any, Any, Any]) -> Any:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        pid = os.getpid()
        gate = interrupts.own_gate()
        assert task is not None

        def check() -> None:
            # This also wakes the loop. An asynchronous exception is only raised at the next bytecode
            # instruction, and a loop that is blocked in select does not execute any.
            if self._stop or self._run.cancelled:
                self._stop = True
                task.cancel()
                return
            if gate is not None and gate.is_pending and not self._is_woken:
                self._is_woken = task.cancel()
            timer[0] = loop.call_later(CHECK_INTERVAL, check)

        def handle_error(loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
            error = details.get("exception")
            if isinstance(error, JobCancelled):
                self._stop = True
                task.cancel()
            elif os.getpid() != pid and str(error).endswith("is not the running loop"):
                # A forked child has no running loop, and Python 3.14 does not step tasks without one.
                asyncio._set_running_loop(loop)
                details["handle"]._run()
            else:
                loop.default_exception_handler(details)

        loop.set_exception_handler(handle_error)
        timer = [loop.call_later(CHECK_INTERVAL, check)]
        try:
            return await self._await_body(body)
        except asyncio.CancelledError:
            if self._stop:
                raise JobCancelled from None
            raise
        finally:
            timer[0].cancel()

    @coroutine
    def _interruptible(
        self, body: Coroutine[Any, Any, Any], gate: interrupts.Gate
    ) -> Generator[Any, Any, Any]:
        """Act like ``await body``, but let interrupts into its steps, and throw in those that have waited."""
        error: BaseException | None = None
        while True:
            try:
                try:
                    gate.hold(False)
                    waited = body.send(None) if error is None else body.throw(error)
                finally:
                    gate.hold(True)
            except StopIteration as stop:
                return stop.value
            except KeyboardInterrupt:
                gate.hold(True)
                if getattr(body, "cr_frame", None) is None:
                    raise
                error = KeyboardInterrupt()  # it came just before or after the step
                continue
            try:
                yield waited
                error = None
            except BaseException as thrown:  # noqa: BLE001 - passed on to the body
                error = thrown
            if self._is_woken and (task := asyncio.current_task()) is not None:
                self._is_woken = False
                task.uncancel()

    async def _await_body(self, body: Coroutine[Any, Any, Any]) -> Any:
        pid = os.getpid()
        gate = interrupts.own_gate()
        try:
            value = await (body if gate is None else self._interruptible(body, gate))
        except BaseException as error:
            if self._forked is not None and os.getpid() != pid:
                self._forked(error)
            raise
        if self._forked is not None and os.getpid() != pid:
            self._forked(None)
        return value


def in_loop(body: Coroutine[Any, Any, Any], forked: Callable[[BaseException | None], NoReturn] | None) -> Any:
    """Run a coroutine in its own event loop, using a helper thread if this thread already runs a loop."""
    loop = _Loop(forked)
    return _in_thread(loop, body) if _loop_runs() else loop.run(body)


def _loop_runs() -> bool:
    # A separate function, or exceptions from the job would show this RuntimeError as their context.
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _in_thread(loop: _Loop, body: Coroutine[Any, Any, Any]) -> Any:
    outcome: list[Any] = []
    error: list[BaseException] = []
    context = copy_context()
    ended = threading.Event()

    def work() -> None:
        try:
            outcome.append(context.run(loop.run, body))
        except BaseException as raised:  # noqa: BLE001 - re-raised in the waiting thread
            error.append(raised)
        finally:
            ended.set()

    # The prefix "lakeshore-" is reserved for background threads, and this one works for its caller.
    thread = threading.Thread(target=work, name="async-function", daemon=True)
    # Wait on an event instead of `join`. In Python 3.11, an asynchronous exception during `join` marks the
    # joined thread as stopped although it is still running.
    try:
        thread.start()
        while not ended.wait(CHECK_INTERVAL):
            pass
    except BaseException:
        loop.stop()
        if thread.ident is not None:
            ended.wait(_STOP_WAIT)
        raise
    if error:
        raise error[0]
    return outcome[0]
