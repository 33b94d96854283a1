"""``lakeshore worker start --detach``: start the supervisor in the background, and keep its record."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from lakeshore import daemon, settings
from lakeshore.base.retry import poll_until
from lakeshore.cli import output
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.notebook import detached_workers
from lakeshore.notebook.planes import impatient
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import open_plane
from lakeshore.planes.personal import member_of
from lakeshore.worker import record
from lakeshore.worker.detached import Detached, cut_log
from lakeshore.worker.logged_jobs import LoggedJobs, announces_worker
from lakeshore.worker.options import Event
from lakeshore.worker.supervised import Sharing

_START_SECONDS: Final = 60.0
_LOOK_SECONDS: Final = 0.1


def detach(sharing: Sharing, arguments: Sequence[str], typed: Sequence[str]) -> None:
    """Start workers that outlive this command and its terminal, and wait until they have asked for a job.

    `arguments` are those for the daemons, and `typed` those that the user has given for them.

    Raises
    ------
    DispatchError
        If the workers exit, or other detached workers are running for the queue.
    """
    flags, environment, _ = daemon.parse(arguments)
    wanted = sharing.flags()
    words = [*wanted, *arguments]
    stop = shlex.join(["lakeshore", "worker", "stop", flags.queue, *_plane_options(typed)])
    if flags.file is None:
        plane = open_plane(environment)
    else:
        plane = daemon.open_file(flags.file, environment.namespace)
    with contextlib.closing(plane):
        with contextlib.suppress(PlaneUnavailable):  # a wrong token must not leave workers that are exiting
            member_of(impatient(plane))
        began = time.time()
        process = detached_workers.start(plane, flags.queue, root=None, allow_pickled=False, supervised=words)
        is_new = process.record.started_at >= began
        if not is_new and process.sharing != wanted:
            raise DispatchError(
                f"detached workers with other options are running for queue {flags.queue!r}. To replace "
                f"them, first run: {stop}"
            )
        _wait_until_up(plane, flags.queue, process)
    if is_new:
        output.note(
            f"started workers for queue {flags.queue!r}, with the log {process.log}. To stop them: {stop}"
        )
    else:
        output.note(f"the workers for queue {flags.queue!r} are already running")


def _plane_options(typed: Sequence[str]) -> list[str]:
    """Return the options with which another command reaches the same plane, without any secret."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for name in ("url", "store-file", "token-file", "namespace"):
        parser.add_argument(f"--{name}")
    parser.add_argument("--plane", "--store", "--file")
    parser.add_argument("--insecure", action="store_true")
    given = vars(parser.parse_known_args(typed)[0])
    options = ["--insecure"] if given.pop("insecure") else []
    for name, value in given.items():
        if value is not None:
            options += [f"--{name.replace('_', '-')}", settings.without_password(value)]
    return options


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

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor)
        self._jobs = defaultdict[int, LoggedJobs](LoggedJobs)

    def take_line(self, pid: int, line: str) -> None:
        """Update the record with a line that a worker has logged."""
        with contextlib.suppress(OSError):
            cut_log(sys.stderr.fileno())
        if announces_worker(line):
            self.come_up()
        elif event := self._jobs[pid].take(line):
            self.note(event)

    def take_exit(self, pid: int) -> None:
        """Forget the jobs of a worker that has exited. One that was killed has not logged their end."""
        for id in self._jobs.pop(pid, LoggedJobs()).running:
            self.note(Event("ended", id))
