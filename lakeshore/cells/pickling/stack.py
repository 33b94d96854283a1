"""Limit the recursion of a pickler to what the stack can hold, whatever the user's recursion limit is.

Python 3.12 and later do this themselves. In 3.11, `sys.setrecursionlimit` would also affect the user's other
threads, so this module changes the counter of the present thread, which ``cpython/pystate.h`` declares.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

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
    if sys.implementation.cache_tag != "cpython-311" or _is_limited.get():
        yield
        return
    sys.setrecursionlimit(sys.getrecursionlimit())  # this thread's counter may be for an earlier limit
    state = _GetPointer(("PyThreadState_Get", ctypes.pythonapi))()
    remaining = ctypes.c_int.from_address(state + _REMAINING_OFFSET)
    excess = remaining.value - min(max(remaining.value, _LEAST_DEPTH), SAFE_DEPTH)
    token = _is_limited.set(True)
    try:
        remaining.value -= excess
        yield
    finally:
        remaining.value += excess
        _is_limited.reset(token)
