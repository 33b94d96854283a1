"""Save the state that open ``with`` blocks have set in the process, so that a cell can resume in them."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.features import MODES
from lakeshore.cells.resume.modes import reducers

_STREAMS: Final = ("stdout", "stderr")


class _Saved(NamedTuple):
    """The modes at a save point. `streams` has those of `sys` that the cell has replaced."""

    autograd: Any
    joblib: dict[str, Any] | None
    streams: dict[str, Any]


class Modes(Aspect):
    """Saves the modes themselves, so it does not matter which blocks have set them, or in which order."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._streams: dict[str, Any] = {}
        self._first_joblib = _joblib_config()
        self._threads: dict[str, int] | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Note the job's own streams."""
        self._streams = {name: getattr(sys, name) for name in _STREAMS}
        yield

    def objects(self) -> _Saved:
        """Return the current modes."""
        joblib = _joblib_config()
        if joblib is self._first_joblib:
            joblib = None
        streams = {name: getattr(sys, name) for name in _STREAMS}
        replaced = {name: stream for name, stream in streams.items() if stream is not self._streams[name]}
        return _Saved(_read("autograd"), joblib, replaced)

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to rebuild a manager."""
        return reducers.reduce(obj)

    def facts(self) -> Any:
        """Return the sizes of the native thread pools if the cell limits them."""
        return _read("threads")

    def prepare(self, facts: dict[str, int] | None) -> None:
        """Keep the sizes until the libraries are loaded."""
        self._threads = facts

    def restore(self, objects: _Saved) -> None:
        """Set the saved modes."""
        _write("autograd", objects.autograd)
        if objects.joblib is not None:
            sys.modules["joblib.parallel"]._backend.config = objects.joblib
        _write("threads", self._threads)
        for name, stream in objects.streams.items():
            setattr(sys, name, stream)


def _read(kind: str) -> Any:
    return next((mode.read() for mode in MODES.active() if mode.kind == kind), None)


def _write(kind: str, value: object) -> None:
    if value is not None:
        (mode,) = (mode for mode in MODES.declared() if mode.kind == kind)
        mode.write(value)


def _joblib_config() -> dict[str, Any] | None:
    """Return the options that `joblib.parallel_config` has set for this thread, or None."""
    backend = libraries.attributes_of(sys.modules.get("joblib.parallel")).get("_backend")
    return getattr(backend, "config", None)
