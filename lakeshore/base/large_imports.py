"""Shortens the import of lakeshore's features in a user's process."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Pause the garbage collector for a block that mostly imports modules, which leave it nothing to free.

    Their objects would cause several scans of all the kernel's objects. Unlike `start_up.lasting_imports`,
    this excludes nothing from later collections.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
