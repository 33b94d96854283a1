"""Observe what a call does apart from changing its inputs, and repeat its output."""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import math
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.base.integrations import libraries
from lakeshore.base.patching import Assigned, Patches
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.obstacles import NotKept
from lakeshore.context import current
from lakeshore.tracking import accesses


class _Channel(NamedTuple):
    """A method through which code shows something."""

    owner: Callable[[], Any]
    method: str


def _publisher() -> Any:
    ipython = libraries.loaded("IPython")
    return getattr(ipython and ipython.get_ipython(), "display_pub", None)


_CHANNELS: Final = {
    "stdout": _Channel(lambda: sys.stdout, "write"),
    "stderr": _Channel(lambda: sys.stderr, "write"),
    "display": _Channel(_publisher, "publish"),
    "clear": _Channel(_publisher, "clear_output"),
    "logging": _Channel(lambda: logging.Logger, "callHandlers"),
    "metrics": _Channel(lambda: type(current()), "log"),
}
Output = tuple[str, tuple[Any, ...], dict[str, Any]]
"""The name of a channel, and the arguments of one use."""


@dataclass(slots=True)
class Effects:
    """What one call has done so far.

    Attributes
    ----------
    read : dict
        The version of each file that it has read or looked for.
    written : dict
        For each path that it has changed, whether that existed before.
    """

    output: list[Output] = field(default_factory=list)
    read: dict[str, str] = field(default_factory=dict)
    written: dict[str, bool] = field(default_factory=dict)
    problem: str | None = None

    def add_access(self, access: accesses.Access, subject: str) -> None:
        """Record an access that the call is about to make."""
        if access == "database":  # a commit may only reach the write-ahead log
            self.add_access("read", f"{subject}-wal")
        elif access in ("read", "look", "name"):
            if subject not in self.written:
                self.read.setdefault(subject, version_of(subject))
        elif access == "remove" or (access in ("write", "append", "mkdir") and not Path(subject).is_dir()):
            self.written.setdefault(subject, os.path.lexists(subject))
        elif access == "setting" and self.problem is None and not _describes_platform():
            self.problem = f"they set the environment variable {subject}"
        elif access == "outside" and subject in accesses.COMMANDS and not _describes_platform():
            self.problem = "they start other programs"

    def check(self) -> None:
        """Raise `NotKept` if the finished call has done something that cannot be repeated without it."""
        if self.problem is not None:
            raise NotKept(self.problem)
        for path, has_existed in self.written.items():
            if has_existed or os.path.lexists(path):  # otherwise, it was a temporary file
                raise NotKept(f"they write files, such as {paths.shown([path])}")
        for path, version in self.read.items():
            if version_of(path) != version:
                raise NotKept(f"{paths.shown([path])} changed while they ran")


running: Final[ContextVar[Effects | None]] = ContextVar("lakeshore_effects", default=None)
"""Those of the call that this thread or task is in, if it is being recorded."""


class Observer:
    """Fills in the `running` effects while any series is busy, since observing slows down other code.

    Attributes
    ----------
    is_online : bool
        Whether a call has used the network.
    rested_at : float
        The monotonic time at which a series last stopped being busy.
    """

    def __init__(self) -> None:
        self.is_online = False
        self.rested_at = -math.inf
        self.busy: set[object] = set()
        self._exits = contextlib.ExitStack()

    def add(self, series: object) -> None:
        """Observe the calls of a series."""
        if not self.busy:
            patches = self._exits.enter_context(Patches())
            for name, channel in _CHANNELS.items():
                patches.add(channel.owner, channel.method, functools.partial(_recording, name))
            self._exits.enter_context(accesses.watching(self._on_access, needs_repeats=True))
        self.busy.add(series)

    def discard(self, *series: object) -> None:
        """Stop observing the calls of some series."""
        if self.busy:
            self.rested_at = time.monotonic()
        self.busy.difference_update(series)
        if not self.busy:
            self._exits.close()

    def _on_access(self, access: accesses.Access, subject: str) -> None:
        effects = running.get()
        if effects is not None and not accesses.is_importing():
            self.is_online |= subject == "socket.connect"
            with accesses.unobserved():
                effects.add_access(access, subject)


def _recording(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def record(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        effects = running.get()
        if effects is None:
            return method(*args, **kwargs)
        with Assigned(running, None):  # a log record, for example, is also written to a stream
            result = method(*args, **kwargs)
        try:
            effects.output.append((name, _lasting(name, args), kwargs))
        except Exception:  # noqa: BLE001 - the arguments of a log record may not fit its message
            effects.problem = "their output could not be recorded"
        return result

    return record


def _lasting(name: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the arguments of a channel without the objects that belong to this process, or may change."""
    if name == "metrics":
        return tuple(map(copy.copy, args[1:]))
    if name == "logging":
        logger, record = args
        formatted = {"msg": record.getMessage(), "args": None, "exc_info": None}
        return logger.name, vars(record) | formatted
    return args


def repeat(output: list[Output]) -> None:
    """Show the output of a call again."""
    for name, args, kwargs in output:
        if name == "metrics":
            current().log(*args, **kwargs)
        elif name == "logging":
            logging.getLogger(args[0]).callHandlers(logging.makeLogRecord(args[1]))
        else:
            getattr(_CHANNELS[name].owner(), _CHANNELS[name].method)(*args, **kwargs)


def _describes_platform() -> bool:
    """Return whether the caller is `platform`, which runs ``uname`` for the headers of HTTP clients."""
    return any(frame.f_globals.get("__name__") == "platform" for frame, _ in traceback.walk_stack(None))


def version_of(path: str) -> str:
    """Return what identifies the content of a file, or its absence."""
    return str(paths.version_of(paths.target_of(path)))


def random_digests(states: dict[str, Any]) -> dict[str, bytes]:
    """Return a short form of the result of `generators.states`."""
    return {name: blake3(pickle.dumps(state)).digest(8) for name, state in states.items()}
