"""Start worker processes. No other module knows the command line of ``python -m lakeshore.daemon``.

A worker either belongs to the process that starts it, which then passes a `Daemon.command` to `subprocess`,
or is detached. A detached worker has a `lakeshore.worker.record`, through which any process can find it.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base import posix
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.lasting_python import lasting
from lakeshore.worker import record
from lakeshore.worker.record import Record

IDLE_SECONDS = 600.0
"""How long an automatic worker waits for a job before it exits."""
_KERNEL_IDLE_SECONDS: Final = 1.0
MOST_STARTS: Final = 3
"""After this many automatic workers in a row have failed to start, the failure is reported."""
_MODULE: Final = ["-m", "lakeshore.daemon"]
_FORK: Final = f"""\
import os, sys
if pid := os.fork():
    os.pwrite(int(sys.argv[1]), b"%{record.PID_BYTES - 1}d\\n" % pid, 0)
else:
    os.execv(sys.argv[2], sys.argv[2:])
"""
"""Runs a command in a child process, writes its pid to the record, and exits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Daemon:
    """The options of a worker process. Most of them are the flags with the same name.

    Attributes
    ----------
    python : str
        The interpreter.
    is_safe_path : bool
        Whether to keep the working directory off `sys.path`.
    arguments : sequence of str
        Further arguments, as the user has typed them.
    """

    python: str = field(default_factory=lambda: sys.executable)
    is_safe_path: bool = False
    detached: int | None = None
    once: bool = False
    queue: str | None = None
    file: Path | None = None
    root: str | Path | None = None
    isolation: str | None = None
    grace: str | None = None
    after: int | None = None
    allow_pickled: bool = False
    no_run_cells: bool = False
    drain_on_eof: bool = False
    arguments: Sequence[str] = ()

    def command(self) -> list[str]:
        """Return the command line. The order of its flags matters; see `is_stoppable`."""
        command = [self.python]
        if self.is_safe_path:
            command.append("-P")
        command += _MODULE
        if self.detached is not None:
            command += ["--detached", str(self.detached)]
        flags = {
            "--once": self.once,
            "--queue": self.queue,
            "--drain-on-eof": self.drain_on_eof,
            "--file": self.file,
            "--root": None if self.root is None else Path(self.root).expanduser().absolute(),
            "--isolation": self.isolation,
            "--grace": self.grace,
            "--allow-pickled": self.allow_pickled,
            "--no-run-cells": self.no_run_cells,
        }
        for flag, value in flags.items():
            if value not in (None, False):
                command.append(flag if value is True else f"{flag}={value}")
        command += self.arguments
        if self.after is not None:  # it comes last, to override an --after among the user's arguments
            command += ["--after", str(self.after)]
        return command


def is_stoppable(command: Sequence[str]) -> bool:
    """Return whether ``lakeshore worker stop`` may signal the process with this command line.

    It stops detached workers and those of ``lakeshore worker start``. Every release recognizes them by their
    first flag. Any other worker belongs to a kernel or another program, and starts with another flag.
    """
    starts = ([*_MODULE, "--detached"], [*_MODULE, "--drain-on-eof"])
    return any(list(command[at : at + 3]) in starts for at in range(len(command)))


def takes_one_job(command: Sequence[str]) -> bool:
    """Return whether the worker with this command line exits after one job."""
    return "--once" in command


def file_variables(plane: Plane) -> dict[str, str]:
    """Return this process's environment, changed so that a worker opens the SQLite file of `plane`.

    Unless the file has the default name, the worker also needs `Daemon.file`.
    """
    variables = {name: value for name, value in os.environ.items() if name != "LAKESHORE_URL"}
    return variables | capabilities(plane).variables()


# Detached workers


def automatic_record(queue: str, environment: str) -> Record:
    """Return the record of a new automatic worker, which takes one environment's jobs and exits when idle."""
    idle = _KERNEL_IDLE_SECONDS if kernel_of(queue) else IDLE_SECONDS
    return Record(queue=queue, started_at=time.time(), environment=environment, idle=idle)


def keeps_failing(found: Record | None, environment: str | None) -> bool:
    """Return whether the last `MOST_STARTS` automatic workers of an environment have not come up."""
    return _failed_starts(found, environment) >= MOST_STARTS


def _failed_starts(found: Record | None, environment: str | None) -> int:
    # The user sees each failure of a worker that is not automatic, and another environment may well work.
    if found is None or environment is None or found.environment != environment:
        return 0
    return found.starts


class StartsFailed(Exception):
    """The previous `MOST_STARTS` workers have failed to start, so no other one was started."""


class _Files(NamedTuple):
    """The descriptors of a locked record and of its log."""

    record: int
    log: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """One attempt to start a detached worker. It does nothing if another worker has locked the record.

    Attributes
    ----------
    path, log : Path
        The record and the log, in existing directories.
    wanted : Record
        The new record. It decides the worker's queue, root and permissions.
    daemon : Daemon
        The remaining options.
    variables : mapping
        The worker's whole environment.
    folder : Path or None
        The worker's working directory, or None for that of this process.
    retry_seconds : float or None
        If workers keep failing, the time between further attempts. With None, the count starts again after
        each `StartsFailed`, for callers that report the error to a user who can then fix the problem.
    """

    path: Path
    log: Path
    wanted: Record
    daemon: Daemon
    variables: Mapping[str, str]
    folder: Path | None
    retry_seconds: float | None = None

    def start_child(self) -> subprocess.Popen[bytes] | None:
        """Start the worker as a child of this process. Return None if the record is locked.

        Raises
        ------
        StartsFailed
            If workers keep failing.
        OSError
            If the process cannot be started. This counts as a failed start.
        """
        with self._reserved() as files:
            if files is None:
                return None
            child = self._spawn(self._command(files), files)
            record.write_pid(files.record, child.pid)
            return child

    def start_orphan(self) -> bool:
        """Start the worker through a parent that exits at once, because a kernel kills its descendants.

        Return False if the record is locked. Raise the errors of `start_child`.
        """
        with self._reserved() as files:
            if files is None:
                return False
            command = [sys.executable, "-I", "-S", "-c", _FORK, str(files.record), *self._command(files)]
            with self._spawn(command, files) as parent:
                code = parent.wait()
            if code != 0:
                raise OSError(record.last_output(self.log)[-1])
            return True

    @contextlib.contextmanager
    def _reserved(self) -> Iterator[_Files | None]:
        """Lock the record and count this start. The lock stays with a worker that inherits the descriptor."""
        with _opened(self.path, os.O_RDWR) as descriptor:
            if not posix.lock_if_free(descriptor):
                yield None
                return
            before = record.read(descriptor)
            if before is not None and keeps_failing(before, self.wanted.environment):
                if self.retry_seconds is None:
                    os.ftruncate(descriptor, 0)
                    raise StartsFailed
                if time.time() < before.started_at + self.retry_seconds:
                    raise StartsFailed
            # The worker resets the count once it is up; see `lakeshore.worker.detached`.
            starts = _failed_starts(before, self.wanted.environment) + 1
            os.ftruncate(descriptor, 0)
            record.write(descriptor, replace(self.wanted, starts=starts))
            with _opened(self.log, os.O_RDWR | os.O_APPEND) as log:  # the worker reads it to truncate it
                yield _Files(descriptor, log)

    def _command(self, files: _Files) -> list[str]:
        wanted = self.wanted
        daemon = replace(
            self.daemon,
            python=lasting(self.daemon.python),  # every process of the worker then has this interpreter
            # An automatic worker serves all projects of its environment, so none of them is on its path.
            is_safe_path=wanted.environment is not None,
            detached=files.record,
            queue=wanted.queue,
            root=wanted.root,
            allow_pickled=self.daemon.allow_pickled or wanted.allow_pickled,
        )
        return daemon.command()

    def _spawn(self, command: list[str], files: _Files) -> subprocess.Popen[bytes]:
        return subprocess.Popen(  # noqa: S603 - our own module, in our interpreter or one that we installed
            command,
            stdin=subprocess.DEVNULL,
            stdout=files.log,
            stderr=files.log,
            pass_fds=(files.record,),
            cwd=self.folder,
            env={name: lasting(value) for name, value in self.variables.items()},
            start_new_session=True,
        )


def _opened(path: Path, flags: int) -> contextlib.AbstractContextManager[int]:
    """Open a private file for the block, and create it if it is missing."""
    return posix.opened(path, flags | os.O_CREAT | os.O_NOFOLLOW, 0o600)
