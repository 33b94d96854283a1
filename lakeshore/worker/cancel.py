"""Cancel or interrupt a running job function from another thread."""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, NoReturn

from lakeshore.base.locks import Lock
from lakeshore.errors import JobCancelled
from lakeshore.worker.outcome import Reason

_set_async_exc = ctypes.pythonapi.PyThreadState_SetAsyncExc

_set_async_exc.argtypes = (ctypes.c_ulong, ctypes.py_object)
_set_async_exc.restype = ctypes.c_int
_NOTHING = ctypes.py_object()


class _Delivered(BaseException):
    """Only raised and caught within `_withdraw`."""


def _withdraw(thread: int) -> None:
    """Clear the pending exception of a thread."""
    with suppress(_Delivered):
        _set_async_exc(thread, _NOTHING)
        # Python 3.11 now expects an exception until it has delivered one. In that state, a traced function
        # never gets past its first instruction, so a debugger or a profiler would hang.
        _set_async_exc(threading.get_ident(), _Delivered)
        for _ in range(2):  # the interpreter delivers it after the call, or at the latest when it jumps back
            pass


def _wake(thread: int) -> None:
    """End a thread's wait for a condition, event, queue or future, so that it gets its pending exception."""
    frame = sys._current_frames().get(thread)
    if frame is not None and frame.f_code is threading.Condition.wait.__code__:
        with suppress(KeyError, RuntimeError):  # it has not begun to wait, or has just been notified
            frame.f_locals["waiter"].release()


class CancelScope:
    """Stops a job function that runs in a thread of this process, by raising `JobCancelled` in that thread.

    An exception raised from another thread can surface at any bytecode. This class therefore never raises it
    after the function has finished, or inside a ``with`` block of this object. Such a block shields a
    critical section, such as writing a frame. A stop that is requested before the block is raised on entry,
    and a stop that is requested during the block is raised on exit.

    An interrupt is raised in the same way, but only once, and the function may go on. This class is also the
    job's `lakeshore.base.interrupts.Gate`.

    Attributes
    ----------
    reason : str or None
        Why the function was stopped, or None if it was not.
    unblock : callable
        Called when a stop is repeated. No exception reaches a thread while it waits for a program.
    with_programs : callable
        Returns a context after which the function's present programs get SIGINT.
    """

    __slots__ = (
        "_draining",
        "_has_interrupted",
        "_lock",
        "_open",
        "_shielded",
        "is_held",
        "is_pending",
        "reason",
        "thread",
        "unblock",
        "with_programs",
    )

    in_thread = True

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self._lock = Lock()
        self._open = True
        self._shielded = True  # until `run`
        self.reason: Reason | None = None
        self._draining = False
        self.unblock: Callable[[], object] = bool
        self.is_held = self.is_pending = self._has_interrupted = False
        self.with_programs: Callable[[], AbstractContextManager[object]] = nullcontext

    def drain(self) -> None:
        """Notify the function that the worker is shutting down."""
        self._draining = True

    def is_draining(self) -> bool:
        """Return whether the worker is shutting down. The function may continue during the grace period."""
        return self._draining

    def end_saved(self) -> NoReturn:
        """Stop the function from its own thread after its final checkpoint. The job returns to its queue."""
        self.reason = self.reason or "saved"
        raise JobCancelled

    def shield(self) -> AbstractContextManager[None]:
        """Return a context that defers cancellation. It is a no-op outside the function's own thread."""
        return self if threading.get_ident() == self.thread else nullcontext()

    def shield_while_open(self) -> AbstractContextManager[None]:
        """Return `shield`, or a no-op after `close`, when a stopped cell still has to store its variables."""
        return self.shield() if self._open else nullcontext()

    @contextmanager
    def postponed(self) -> Iterator[None]:
        """Run a clean-up in the function's thread to its end, even if the function has been stopped."""
        was_open = self._open
        self.close()
        try:
            yield
        finally:
            self._open = was_open

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        """Raise `JobCancelled` in the function's thread at its next bytecode, unless it has finished."""
        with self._lock:
            if not self._open:
                return
            is_repeated = self.reason not in (None, "saved")
            if not is_repeated:
                self.reason = reason
            if not self._shielded:
                _set_async_exc(self.thread, JobCancelled)
        if is_repeated or at_once:
            self.unblock()

    def interrupt(self) -> bool:
        """Raise `KeyboardInterrupt` in the function's thread, and interrupt its programs."""
        if not self._open or self.reason is not None:
            return True
        with self.with_programs(), self._lock:
            if self._shielded or self.is_held:
                self.is_pending = True
            elif self._open and self.reason is None:
                self._has_interrupted = True
                _set_async_exc(self.thread, KeyboardInterrupt)
                _wake(self.thread)
        return True

    def hold(self, is_held: bool) -> None:
        """Make interrupts wait, or let them pass and raise the one that has waited."""
        with self._lock:
            self.is_held = is_held
            self._raise_pending()

    def _raise_pending(self) -> None:
        if self.is_pending and self._open and not (self.is_held or self._shielded):
            self.is_pending = False
            raise KeyboardInterrupt

    def close(self) -> None:
        """Disable cancellation because the function has finished, and clear any pending exception."""
        with self._lock:
            self._open = False
            if self.reason is not None or self._has_interrupted:
                _withdraw(self.thread)

    def stopping(self) -> bool:
        """Return whether the function has been asked to stop."""
        return self.reason is not None

    def __enter__(self) -> None:
        try:
            with self._lock:
                self._shielded = True
                if self.reason is not None:
                    self._shielded = False
                    _withdraw(self.thread)
                    raise JobCancelled
        except KeyboardInterrupt:  # it was on its way, and the block will not be entered
            self._shielded = False
            raise

    def __exit__(self, *exc_info: object) -> None:
        with self._lock:
            self._shielded = False
            if self.reason is not None and self._open:
                raise JobCancelled
            self._raise_pending()

    def run(self, function: Callable[..., object], *args: Any) -> tuple[object, BaseException | None]:
        """Call `function`, and close this scope afterwards in every case.

        Returns
        -------
        value, error
            The function's return value and None, or None and the exception that it raised.
        """
        end: tuple[object, BaseException | None] = (None, JobCancelled())
        try:
            try:
                self.__exit__()  # lift the initial shield
                end = (function(*args), None)
            except BaseException as exc:  # noqa: BLE001 - any exception fails the job, not the worker
                end = (None, exc)
            self.close()
        except (JobCancelled, KeyboardInterrupt):  # the function had finished, so its outcome stands
            self.close()
        return end
