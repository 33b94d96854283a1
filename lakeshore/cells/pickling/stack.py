"""Limit the recursion of a pickler to what the stack can hold, whatever the user's recursion limit is.

Python 3.12 and later do this themselves. In 3.11, a pickler counts against the recursion limit, so a high
limit lets it overflow the stack, and the default one refuses a linked list of a few hundred items. This
module changes the present thread's counter, which ``cpython/pystate.h`` declares, once `CHECK` has passed.

`sys.setrecursionlimit` also affects the user's other threads, so it is only the fallback. It never raises the
limit, since lowering it again could be fatal to a thread that has used the room. Pickling in a thread with a
larger stack would run the user's reducers outside the thread that owns their objects.

A thread whose stack is much smaller than 8 MB can still overflow.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from lakeshore.base.patching import Assigned
from lakeshore.functions.self_checks import SelfCheck, expect

SAFE_DEPTH: Final = 25_000
"""This many levels of a pickler take about half of a stack of 8 MB."""
_LEAST_DEPTH: Final = 5000
"""So do this many levels of any Python code, such as a ``__getattr__`` that calls itself."""
_REMAINING_OFFSET: Final = 3 * ctypes.sizeof(ctypes.c_void_p) + 2 * ctypes.sizeof(ctypes.c_int)
_GetPointer: Final = ctypes.PYFUNCTYPE(ctypes.c_void_p)
_is_limited = ContextVar("lakeshore_limits_depth", default=False)


@contextlib.contextmanager
def safe_depth() -> Iterator[None]:
    """Let the block go between `_LEAST_DEPTH` and `SAFE_DEPTH` levels deep. An inner block gets no more."""
    if sys.version_info >= (3, 12) or _is_limited.get():
        yield
        return
    with _thread_limit() if CHECK.passes() else _process_limit(), Assigned(_is_limited, True):
        yield


@contextlib.contextmanager
def _thread_limit() -> Iterator[None]:
    sys.setrecursionlimit(sys.getrecursionlimit())  # this thread's counter may be for an earlier limit
    state = _GetPointer(("PyThreadState_Get", ctypes.pythonapi))()
    remaining = ctypes.c_int.from_address(state + _REMAINING_OFFSET)
    excess = remaining.value - min(max(remaining.value, _LEAST_DEPTH), SAFE_DEPTH)
    try:
        remaining.value -= excess
        yield
    finally:
        remaining.value += excess


@contextlib.contextmanager
def _process_limit() -> Iterator[None]:
    before = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(min(before, SAFE_DEPTH))
        yield
    finally:
        if sys.getrecursionlimit() == SAFE_DEPTH:  # otherwise, another thread has set its own
            sys.setrecursionlimit(before)


def _room() -> int:
    """Return how many further levels this thread can go."""
    try:
        return _room() + 1
    except RecursionError:
        return 0


def _trial() -> None:
    for limit, expected in ((1000, _LEAST_DEPTH), (2 * SAFE_DEPTH, SAFE_DEPTH)):
        sys.setrecursionlimit(limit)
        before = _room()
        with _thread_limit():
            expect(round(_room(), -2), expected)
        expect(_room(), before)


CHECK: Final = SelfCheck("save deeply nested values", _trial)
"""Only Python 3.11 needs it."""
