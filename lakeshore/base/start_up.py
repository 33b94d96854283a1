"""Shortens the start and the exit of lakeshore's own processes."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def lasting_imports() -> Iterator[None]:
    """Import modules without garbage collections, and exclude everything so far from later ones.

    Modules last as long as the process, so scanning them frees nothing. It would add about a tenth to the
    time of the imports, and delay the exit. Use this only before a process has any data of a user.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
