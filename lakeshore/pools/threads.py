"""Limits the number of BLAS and OpenMP threads while a job's tasks run."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator

from lakeshore.base.locks import Lock
from lakeshore.cells.settings import environment

_lock = Lock()
_jobs: set[object] = set()
_undo = contextlib.ExitStack()
"""The limits apply to the whole process, so they are removed only when the last of `_jobs` finishes."""


@contextlib.contextmanager
def limited(threads: int, variables: Iterable[str]) -> Iterator[None]:
    """Limit the threads of loaded libraries, and set the environment `variables` for those loaded later."""
    job = object()
    try:
        with _lock:
            _jobs.add(job)
            _undo.callback(environment.apply, {name: os.environ.get(name) for name in variables})
            environment.apply(dict.fromkeys(variables, str(threads)))
            try:
                from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]
            except ImportError:
                note = "inner_max_num_threads needs threadpoolctl to limit libraries that are already loaded"
                print(f"lakeshore: {note}. Install threadpoolctl on this worker.", file=sys.stderr)  # noqa: T201 - output for the user
            else:
                _undo.enter_context(threadpool_limits(threads))
        yield
    finally:
        with _lock:
            _jobs.discard(job)
            if not _jobs:
                _undo.close()
