"""Carries `run.log` calls and the state of widget bars from a notebook's kernel to its job.

They go through a named pipe, one JSON list per line, so that they work in any thread and leave no trace in
the notebook.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore import context
from lakeshore.base import posix
from lakeshore.base.locks import RLock
from lakeshore.metrics.logged import Logger
from lakeshore.worker import output, patches

_READ: Final = 1024 * 1024
_ATTACH: Final = """\
try:
    __import__("importlib").import_module("lakeshore.notebook_jobs.relay").attach({path!r})
except (ImportError, OSError):
    pass
"""
"""The kernel may lack lakeshore, or run in a container that cannot see the pipe."""


class _Sender:
    """The kernel's end of the pipe."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_WRONLY)
        self._lock, self._pid = RLock(), os.getpid()

    def record(self, values: dict[str, float], axis: str, step: float, is_captured: bool) -> None:
        self._send([values, axis, step, is_captured])

    def observe(self, text: str) -> None:
        self._send([text])

    def _send(self, message: list[Any]) -> None:
        data = f"{json.dumps(message)}\n".encode()
        if os.getpid() == self._pid:  # as in any job, a forked process reports nothing
            with self._lock, contextlib.suppress(OSError):  # the job has ended
                while data:
                    data = data[os.write(self._descriptor, data) :]


def attach(path: str) -> None:
    """Make this kernel report to the pipe at `path`."""
    output.relay = sender = _Sender(path)
    context.log_outside_jobs = Logger(sender.record, lambda text: sys.stderr.write(text))
    patches.install_for_kernel()


class Receiver:
    """The job's end of the pipe.

    Attributes
    ----------
    code : str
        The Python code that attaches a kernel.
    """

    def __init__(self, path: Path, descriptor: int, sink: output.Sink) -> None:
        self.code, self.descriptor, self._sink = _ATTACH.format(path=str(path)), descriptor, sink
        self._unfinished = b""

    def read(self) -> None:
        """Pass on what the pipe contains."""
        with contextlib.suppress(BlockingIOError):
            *lines, self._unfinished = (self._unfinished + os.read(self.descriptor, _READ)).split(b"\n")
            for line in lines:
                with contextlib.suppress(ValueError):  # an interrupt cut a line short
                    message = json.loads(line)
                    (self._sink.observe if len(message) == 1 else self._sink.record)(*message)


@contextlib.contextmanager
def receiving(folder: Path, sink: output.Sink) -> Iterator[Receiver]:
    """Create the pipe in a private directory, and keep it open for the block."""
    path = folder / "metrics"
    os.mkfifo(path, 0o600)
    # It is opened as a writer too, so that it never reports its end.
    with posix.opened(path, os.O_RDWR | os.O_NONBLOCK) as descriptor:
        yield Receiver(path, descriptor, sink)
