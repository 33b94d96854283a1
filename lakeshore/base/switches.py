"""Let a thread that mostly waits keep its pace beside one that computes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

SWITCH_SECONDS: Final = 0.0001


@contextmanager
def quick_switches() -> Iterator[None]:
    """Shorten the interpreter's switch interval for the block.

    Each SQLite or socket call releases the GIL. While another thread computes, reacquiring the GIL takes a
    whole interval (5 ms by default), so a few queries can take a second:
    https://github.com/python/cpython/issues/52194
    """
    before = sys.getswitchinterval()
    if before <= SWITCH_SECONDS:  # another thread may be in such a block, and must find its own value there
        yield
        return
    sys.setswitchinterval(SWITCH_SECONDS)
    ours = sys.getswitchinterval()
    try:
        yield
    finally:
        if sys.getswitchinterval() == ours:  # a cell may have set its own interval
            sys.setswitchinterval(before + 1e-7)  # Python rounds the value down to microseconds
