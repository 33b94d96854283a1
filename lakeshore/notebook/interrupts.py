"""Control what an interrupt does while lakeshore's code runs in the kernel."""

from __future__ import annotations

import _thread
import contextlib
import functools
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

from lakeshore.base.posix import handling_signals

_DELAY_SECONDS = 0.05
"""Lets the main thread leave the finalizer. If it is in another one by then, the interrupt is repeated."""


def handling_interrupts(handler: Any) -> contextlib.AbstractContextManager[None]:
    """Use another handler of SIGINT in the block. Only the main thread gets interrupts."""
    if threading.current_thread() is not threading.main_thread():
        return contextlib.nullcontext()
    return handling_signals(handler, signal.SIGINT)


def uninterrupted() -> contextlib.AbstractContextManager[None]:
    """Ignore interrupts in the block, so that none leaves the notebook's objects half updated."""
    return handling_interrupts(signal.SIG_IGN)


@contextlib.contextmanager
def repeating_lost_interrupts() -> Iterator[None]:
    """Repeat an interrupt that Python has discarded because it arrived while a finalizer was running.

    See https://docs.python.org/3/library/sys.html#sys.unraisablehook.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    original = sys.unraisablehook
    interrupt = functools.partial(_thread.interrupt_main)
    if hasattr(signal, "pthread_kill"):  # only a real signal ends a blocking call
        interrupt = functools.partial(signal.pthread_kill, threading.get_ident(), signal.SIGINT)

    def repeat() -> None:
        time.sleep(_DELAY_SECONDS)
        if sys.unraisablehook is on_discarded:
            interrupt()

    def on_discarded(error: sys.UnraisableHookArgs) -> None:
        if error.exc_type is KeyboardInterrupt:
            _thread.start_new_thread(repeat, ())  # `threading` takes locks that this thread may hold
        else:
            original(error)

    try:
        sys.unraisablehook = on_discarded
        yield
    finally:
        if sys.unraisablehook is on_discarded:
            sys.unraisablehook = original
