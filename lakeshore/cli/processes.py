"""Finds, stops and supervises worker processes.

A plane stores a worker's pid, but the system reuses a pid after its process exits. A process is therefore
first pinned (with a pidfd, if available), then verified, and only then signalled.
"""

from __future__ import annotations

import collections
import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import Empty, SimpleQueue
from subprocess import PIPE
from types import FrameType
from typing import TYPE_CHECKING, Final

from lakeshore.base.gpus import with_assignment
from lakeshore.base.locks import Lock
from lakeshore.base.posix import handling_signals
from lakeshore.base.processes import identity
from lakeshore.base.retry import poll_until
from lakeshore.worker.launch import Daemon, is_stoppable
from lakeshore.worker.options import DRAIN, DRAIN_AT_ONCE
from lakeshore.worker.supervised import is_supervisor

if TYPE_CHECKING:
    from lakeshore.cli.detaching import SupervisorRecord

_POLL_SECONDS: Final = 0.05
_SIGNAL_SECONDS: Final = 0.25


class Process:
    """A handle to a running process.

    Raises
    ------
    ProcessLookupError
        If no process has this pid.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._fd = -1
        if hasattr(os, "pidfd_open"):
            try:
                self._fd = os.pidfd_open(pid)
            except ProcessLookupError:
                raise
            except OSError:  # old kernels and some sandboxes have no pidfds
                pass
        if self._fd < 0 and not identity.exists(pid):
            raise ProcessLookupError(pid)

    def close(self) -> None:
        """Close the pidfd."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def why_not(self, seen_at: float) -> str | None:
        """Return why this process is not the worker that the plane saw at `seen_at`, or None if it is."""
        try:
            uid, started_at, command = identity.inspect(self.pid)
        except (OSError, ValueError):
            return "cannot be inspected"
        if uid != os.geteuid():
            return "belongs to another user"
        if not (is_stoppable(command) or is_supervisor(command)):
            return "was not started by `lakeshore worker start`"
        if started_at > seen_at + identity.CLOCK_SLACK:
            return "now belongs to another process: the worker has exited and its pid was reused"
        return None

    def send(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            if self._fd >= 0:
                signal.pidfd_send_signal(self._fd, number)
            else:
                os.kill(self.pid, number)

    def ended_within(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the process to exit, and return whether it did."""
        if self._fd >= 0:
            poll = select.poll()
            poll.register(self._fd, select.POLLIN)
            return bool(poll.poll(max(0, int(timeout * 1000))))
        end = time.monotonic() + timeout
        return poll_until(lambda: not identity.exists(self.pid), end, _POLL_SECONDS)


# Supervision: a crashed daemon is restarted after a delay. If one keeps crashing, all daemons are stopped.

CRASHES: Final = 5
WITHIN: Final = 60.0
"""The supervisor gives up if one daemon crashes `CRASHES` times within `WITHIN` seconds."""
BACKOFF: Final = 0.5
BACKOFF_CAP: Final = 30.0
_PERMANENT: Final = (2, 3)
"""Exit codes after which a restart would fail again: a usage error, or a plane that rejects the worker."""


class Supervisor:
    """Runs daemons with the same arguments until they drain. Each daemon is watched by its own thread.

    Parameters
    ----------
    environments : sequence of mapping
        For each daemon, the variables to add to this process's environment.
    record : SupervisorRecord, optional
        The record of this process, if it is detached.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        environments: Sequence[Mapping[str, str]],
        record: SupervisorRecord | None = None,
    ) -> None:
        self._record = record
        self._arguments = arguments
        count = len(environments)
        self._daemons = [
            (f"[{n}] " if count > 1 else "", environment) for n, environment in enumerate(environments, 1)
        ]
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._lock = Lock()
        """Held while starting a daemon or stopping all of them, so that no daemon misses a stop request."""
        self._draining = threading.Event()

    def run(self) -> int:
        """Supervise the daemons until all have exited.

        Returns
        -------
        int
            0 after a drain, 1 after repeated crashes, 2 for invalid flags, 3 if the plane rejects a worker.
        """
        requests: SimpleQueue[bytes] = SimpleQueue()  # an empty request means that a thread has finished
        with (
            _stop_requests(requests.put),
            ThreadPoolExecutor(len(self._daemons)) as threads,
        ):
            exit_codes = [threads.submit(self._supervise, *daemon) for daemon in self._daemons]
            for exit_code in exit_codes:
                exit_code.add_done_callback(lambda _: requests.put(b""))
            while not all(exit_code.done() for exit_code in exit_codes):
                # The system may deliver a signal to any thread, but its handler only runs in this one, and
                # not while it is blocked: https://docs.python.org/3/library/signal.html#signals-and-threads
                with contextlib.suppress(Empty):
                    if request := requests.get(timeout=_SIGNAL_SECONDS):
                        self._drain(request)
        code = max(exit_code.result() for exit_code in exit_codes)
        if code and self._record is not None:
            self._record.fail()
        return code

    def _drain(self, request: bytes = DRAIN) -> None:
        with self._lock:
            self._draining.set()
            if self._record is not None:
                self._record.give_way()
            for process in self._processes:
                _tell(process, request)

    def _supervise(self, label: str, environment: Mapping[str, str]) -> int:
        """Run one daemon, restart it after a crash, and return an exit code for the supervisor."""
        crashes: collections.deque[float] = collections.deque(maxlen=CRASHES)
        crashed_pid = None
        while True:
            try:
                with self._lock:
                    if self._draining.is_set():
                        return 0
                    process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                        Daemon(drain_on_eof=True, arguments=self._arguments, after=crashed_pid).command(),
                        stdin=PIPE,
                        stderr=PIPE,
                        process_group=0,
                        env={**os.environ, **environment},
                    )
                    self._processes.add(process)
            except OSError:  # no memory, or too many processes
                self._drain()
                raise
            last_lines = collections.deque(["nothing"], maxlen=1)
            reader = threading.Thread(target=self._copy_lines, args=(process, label, last_lines), daemon=True)
            reader.start()
            code = process.wait()
            reader.join(1.0)  # a process that the daemon left behind may hold the pipe open
            with self._lock:
                self._processes.remove(process)
            if self._record is not None:
                self._record.take_exit(process.pid)
            assert process.stdin is not None
            process.stdin.close()
            if code in _PERMANENT:
                self._drain()
                return code
            if code == 0 or self._draining.is_set():
                return 0
            now = time.monotonic()
            crashes.append(now)
            recent = sum(now - crash <= WITHIN for crash in crashes)
            reason = f"exit code {code}" if code > 0 else signal.Signals(-code).name
            if recent == CRASHES:
                _write(
                    f"lakeshore: a worker crashed {CRASHES} times in a minute ({reason}); giving up. "
                    f"Its last output: {last_lines[0]}\n"
                )
                self._drain()
                return 1
            pause = min(BACKOFF_CAP, BACKOFF * 2 ** (recent - 1))
            _write(f"lakeshore: a worker crashed ({reason}); restarting it in {pause:.1f} s\n")
            crashed_pid = process.pid  # its jobs are retried without waiting for their leases
            self._draining.wait(pause)

    def _copy_lines(
        self, process: subprocess.Popen[bytes], label: str, last_lines: collections.deque[str]
    ) -> None:
        """Copy a daemon's stderr to this process's stderr, and remember the last line."""
        assert process.stderr is not None
        with process.stderr:
            for raw in process.stderr:
                line = raw.decode("utf-8", "replace")
                if line.strip():
                    last_lines.append(line.rstrip())
                _write(f"{label}{line}")
                if self._record is not None:
                    self._record.take_line(process.pid, line)


def _write(text: str) -> None:
    with contextlib.suppress(OSError):  # a closed stderr must not stop the workers
        sys.stderr.write(text)
        sys.stderr.flush()


def run_once(arguments: Sequence[str]) -> int:
    """Run a daemon that takes at most one job, and return its exit code."""
    command = Daemon(once=True, drain_on_eof=True, arguments=arguments).command()
    variables = with_assignment(os.environ)
    with (
        subprocess.Popen(command, stdin=PIPE, env=variables, process_group=0) as process,  # noqa: S603 - ours
        _stop_requests(lambda request: _tell(process, request)),
    ):
        return process.wait()


def _tell(process: subprocess.Popen[bytes], request: bytes) -> None:
    """Ask a daemon to stop, unless it has exited."""
    assert process.stdin is not None
    with contextlib.suppress(OSError):
        os.write(process.stdin.fileno(), request)


def _stop_requests(take: Callable[[bytes], object]) -> contextlib.AbstractContextManager[None]:
    """Translate signals into stop requests for the daemons while the block runs.

    The first SIGTERM or SIGINT drains, and the second releases the running jobs immediately. SIGUSR1 drains
    and is not counted, so a wrapper script can use it to forward a signal that this process may also receive.
    """
    count = 0

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal count
        count += number != signal.SIGUSR1
        take(DRAIN_AT_ONCE if count > 1 else DRAIN)

    return handling_signals(handle, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)
