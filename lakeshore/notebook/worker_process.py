"""The worker of ``%lakeshore worker start --process``: a daemon that exits with the kernel."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading

from IPython.core.getipython import get_ipython

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.errors import DispatchError
from lakeshore.notebook import detached_workers
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane
from lakeshore.worker import launch
from lakeshore.worker.logged_jobs import LoggedJobs
from lakeshore.worker.notebook_names import SESSION_VARIABLE, notebook_in
from lakeshore.worker.options import THREAD_INSTEAD


class WorkerProcess:
    """A worker in a child process, with the same attributes as a `WorkerThread`."""

    def __init__(
        self, plane: Plane, queue: str, *, root: str | None, allow_pickled: bool, concurrency: int
    ) -> None:
        posix.require("worker start --process", THREAD_INSTEAD)
        # The kernel holds the other end of the daemon's stdin, which closes no matter how the kernel exits.
        daemon = launch.Daemon(
            queue=queue,
            file=capabilities(plane).path,
            drain_on_eof=True,
            no_run_cells=True,
            root=root,
            allow_pickled=allow_pickled,
            arguments=detached_workers.concurrency_flags(concurrency),
        )
        variables = _environment(plane)
        shell = get_ipython()
        notebook = None if shell is None else notebook_in(shell.user_ns)
        if notebook is not None:  # panels then name this kernel
            variables[SESSION_VARIABLE] = notebook
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            daemon.command(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=variables,
            text=True,
            errors="replace",
            # Ctrl-C goes to the kernel's process group; it must stop the cell, not the worker.
            start_new_session=True,
        )
        self.pid = self._process.pid
        self._stop_called = False
        self._last_line = "no output"
        self.executed = 0
        self.concurrency = concurrency
        self._jobs = LoggedJobs()
        threading.Thread(target=self._read, name=f"lakeshore-process-{queue}", daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as out:
            for line in out:
                self._take(line.rstrip())
        self._process.wait()

    def _take(self, line: str) -> None:
        self._last_line = line
        event = self._jobs.take(line)
        if event is not None and event.kind == "ended":
            self.executed += 1

    @property
    def current(self) -> str | None:
        """The id of the job that has been running for longest, or None."""
        return next(iter(self._jobs.running), None)

    @property
    def running(self) -> bool:
        """Whether the process is alive."""
        return self._process.poll() is None

    @property
    def stopping(self) -> bool:
        """Whether the process was asked to stop but is still alive."""
        return self._stop_called and self.running

    @property
    def error(self) -> str | None:
        """How the process failed, with the last line of its output, or None."""
        code = self._process.poll()
        if not code:
            return None
        if code < 0:  # this is how `subprocess` reports a signal
            return f"signal {-code}: {self._last_line}"
        return f"exit code {code}: {self._last_line}"

    def stop(self, drain: bool, timeout: float) -> None:
        """Ask the process to drain, without waiting."""
        self._stop_called = True
        if self._process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # the process has already exited
                self._process.stdin.close()


def _environment(plane: Plane) -> dict[str, str]:
    """Return the environment variables that make the daemon open this plane."""
    path = capabilities(plane).path
    environment = settings.read()
    if plane is default_plane() and (environment.url or path == environment.database):
        return dict(os.environ)
    if path is None:
        raise DispatchError(
            f"cannot start a worker with --process: the worker's process would be unable to open {plane!r}. "
            "Omit --process, or keep the jobs in a SQLite file"
        )
    return launch.file_variables(plane)
