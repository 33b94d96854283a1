"""Keep the bytecode of another Python from being loaded, since running it can crash the process.

A pickle does not record its Python, and most pickles have no code. Whoever loads one therefore provides a
check, which the unpickler only calls when it is about to create a function.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar

from lakeshore.errors import RuntimeMismatch

before_code: ContextVar[Callable[[], None]] = ContextVar("lakeshore_before_code", default=lambda: None)


def check_python(what: str, runtime: object) -> None:
    """Raise `RuntimeMismatch` if the `runtime` of a job's function names another minor version of Python."""
    running = f"{sys.version_info.major}.{sys.version_info.minor}"
    version = runtime.get("python", running) if isinstance(runtime, Mapping) else running
    stored = ".".join(str(version).split(".")[:2])
    if stored != running:
        raise RuntimeMismatch(
            f"Python {stored} has stored {what}, and this is Python {running}, which cannot run its code. "
            f"Use Python {stored}, or run the job again with this one."
        )
