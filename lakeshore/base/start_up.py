"""Shortens lakeshore's imports, and the exit of its own processes."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Pause the garbage collector for a block that leaves it little to free, such as imports.

    The new objects would cause several scans of all the kernel's objects. Unlike `lasting_imports`,
    this excludes nothing from later collections.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def lasting_imports() -> Iterator[None]:
    """Import modules without garbage collections, and exclude everything so far from later ones.

    Modules last as long as the process, so scanning them frees nothing. It would add about a tenth to the
    time of the imports, and delay the exit. Use this only before a process has any data of a user.
    """
    with collector_paused():
        try:
            yield
        finally:
            gc.freeze()
