"""`Modes`: the aspect for the state that the managers of ``with`` blocks set."""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.modes import pytorch, reducers
from lakeshore.integrations import libraries
from lakeshore.integrations.imports import patched

_STREAMS: Final = ("stdout", "stderr")


class _Saved(NamedTuple):
    """The modes at a save point. `streams` has those of `sys` that the cell has replaced."""

    torch: pytorch.Saved | None
    joblib: dict[str, Any] | None
    streams: dict[str, Any]


class Modes(Aspect):
    """Saves the modes themselves, so it does not matter which blocks have set them, or in which order."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._streams: dict[str, Any] = {}
        self._first_joblib = _joblib_config()
        self._reducers: dict[type, Callable[[Any], Rebuild | None] | None] = {}
        self._has_limiter = False
        self._threads: dict[str, int] | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Note the job's own streams, and record the blocks of PyTorch's inference mode."""
        self._streams = {name: getattr(sys, name) for name in _STREAMS}
        try:
            with patched({pytorch.MODULE: pytorch.patch}):
                yield
        finally:
            pytorch.forget()

    def objects(self) -> _Saved:
        """Return the current modes."""
        self._has_limiter = False
        joblib = _joblib_config()
        if joblib is self._first_joblib:
            joblib = None
        streams = {name: getattr(sys, name) for name in _STREAMS}
        replaced = {name: stream for name, stream in streams.items() if stream is not self._streams[name]}
        return _Saved(pytorch.read(), joblib, replaced)

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to rebuild a manager."""
        kind = type(obj)
        if kind not in self._reducers:
            self._reducers[kind] = reducers.reducer_for(obj)
        reduce = self._reducers[kind]
        if reduce is None:
            return None
        self._has_limiter |= libraries.is_instance(obj, *reducers.LIMITER)
        return reduce(obj)

    def facts(self) -> dict[str, int] | None:
        """Return the sizes of the native thread pools if the cell limits them. Reading them is slow."""
        if not self._has_limiter:
            return None
        return reducers.threads_in(sys.modules["threadpoolctl"].threadpool_info())

    def prepare(self, facts: dict[str, int] | None) -> None:
        """Keep the sizes until the libraries are loaded."""
        self._threads = facts

    def restore(self, objects: _Saved) -> None:
        """Set the saved modes."""
        if objects.torch is not None:
            pytorch.write(objects.torch)
        if objects.joblib is not None:
            sys.modules["joblib.parallel"]._backend.config = objects.joblib
        if self._threads is not None:
            importlib.import_module("threadpoolctl").threadpool_limits(self._threads)
        for name, stream in objects.streams.items():
            setattr(sys, name, stream)


def _joblib_config() -> dict[str, Any] | None:
    """Return the options that `joblib.parallel_config` has set for this thread, or None."""
    backend = libraries.attributes_of(sys.modules.get("joblib.parallel")).get("_backend")
    return getattr(backend, "config", None)
