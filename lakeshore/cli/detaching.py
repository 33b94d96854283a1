"""``lakeshore worker start --detach``: start the supervisor in the background, and keep its record."""

from __future__ import annotations

import contextlib
import re
import shlex
import sys
import time
from collections.abc import Sequence
from typing import Final

from lakeshore import daemon
from lakeshore.base.retry import poll_until
from lakeshore.cli import output
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.notebook import detached_workers
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import open_plane
from lakeshore.worker import record
from lakeshore.worker.detached import Detached, cut_log
from lakeshore.worker.options import Event
from lakeshore.worker.supervised import Sharing

_START_SECONDS: Final = 60.0
_LOOK_SECONDS: Final = 0.1
_LINE: Final = re.compile(r"[\d:]+ (\w+) (\S+)")
"""Matches a line of a daemon's log: the time, a word such as ``start``, and the id of a job or worker."""


def detach(sharing: Sharing, arguments: Sequence[str]) -> None:
    """Start workers that outlive this command and its terminal, and wait until one has asked for a job.

    Raises
    ------
    DispatchError
        If the workers exit, or other detached workers are running for the queue.
    """
    flags, environment, _ = daemon.parse(arguments)
    wanted = sharing._replace(fair=flags.fair).flags()
    words = [*wanted, *(word for word in arguments if word != "--fair")]
    if flags.file is None:
        plane = open_plane(environment)
    else:
        plane = daemon.open_file(flags.file, environment.namespace)
    with contextlib.closing(plane):
        stop = f"lakeshore worker stop {shlex.quote(flags.queue)}"
        began = time.time()
        process = detached_workers.start(plane, flags.queue, root=None, allow_pickled=False, supervised=words)
        if process.record.started_at < began:
            if process.sharing != wanted:
                raise DispatchError(
                    f"detached workers with other options are running for queue {flags.queue!r}. To replace "
                    f"them, first run: {stop}"
                )
            output.note(f"the workers for queue {flags.queue!r} are already running")
            return
        _wait_until_up(plane, flags.queue, process)
        output.note(
            f"started workers for queue {flags.queue!r}, with the log {process.log}. To stop them: {stop}"
        )


def _wait_until_up(plane: Plane, queue: str, process: detached_workers.DetachedProcess) -> None:
    def is_over() -> bool:
        return not process.running or process.has_asked(plane.workers(queue))

    try:
        if not poll_until(is_over, time.monotonic() + _START_SECONDS, _LOOK_SECONDS):
            output.note(f"no worker has asked for a job within {_START_SECONDS:g} s")
    except PlaneUnavailable:
        output.note("the store or control plane is unavailable, so the workers are waiting for it")
    if not process.running:
        raise DispatchError(
            f"the workers have exited: {record.last_output(process.log)[-1]} (see {process.log})"
        )


class SupervisorRecord(Detached):
    """The record of a detached supervisor, which learns what its workers do from their log."""

    def take_line(self, line: str) -> None:
        """Update the record with a line that a worker has logged."""
        with contextlib.suppress(OSError):
            cut_log(sys.stderr.fileno())
        match = _LINE.match(line)
        if match is None:
            return
        word, id = match.groups()
        if word == "worker":
            self.come_up()
        elif word == "start":
            self.note(Event("started", id))
        elif id in self._running:
            self.note(Event("ended", id))
