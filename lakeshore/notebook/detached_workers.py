"""Start workers that outlive the kernel: the automatic worker of the cell magics, and ``--detach``.

This module decides when a kernel starts one, and with which environment. `lakeshore.worker.launch` starts it.
"""

from __future__ import annotations

import functools
import glob
import os
import shlex
import signal
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.processes.identity import exists, inspect
from lakeshore.base.retry import poll_until
from lakeshore.errors import DispatchError
from lakeshore.notebook.planes import flag
from lakeshore.operations.status import is_present
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, WorkerRow, check_name
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.place import environment_id
from lakeshore.planes.workers import PRESENT_SECONDS, Share, share_of
from lakeshore.worker import launch, record
from lakeshore.worker.options import THREAD_INSTEAD
from lakeshore.worker.record import Record
from lakeshore.worker.supervised import Supervised, is_supervisor, sharing_flags

_FORK_SECONDS: Final = 5.0
"""How long `start` waits for a process that another kernel is starting."""
_EXIT_SECONDS: Final = 60.0
"""How long a start waits for a killed worker to release its lock."""
_OF_KERNEL: Final = ("JPY_", "KERNEL_", "PYDEVD_", "JUPYTERHUB_API_TOKEN", settings.RUNNING_NOTEBOOK)
"""Prefixes of the environment variables that are specific to one kernel."""
_CONCURRENCY: Final = "--concurrency="
_OF_PLANE: Final = ("LAKESHORE_URL", "LAKESHORE_CLIENT_TOKEN", "LAKESHORE_QUEUE")


def ensure(plane: Plane, queue: str) -> bool:
    """Start the automatic worker for a queue in a SQLite file, unless a worker can already run the cells.

    Call this after submitting the job, so that an idle worker that is about to exit sees the job and stays.
    The call does not wait for the worker, and does nothing on other planes.

    Returns
    -------
    bool
        Whether a worker was started.

    Raises
    ------
    DispatchError
        If the process cannot be started, or several workers in a row have exited immediately. The next
        call tries again.
    """
    if capabilities(plane).path is None:
        return False
    now = time.time()
    if any(share_of(row["worker_id"]) is None and is_present(row, now) for row in plane.workers(queue)):
        return False
    posix.require("the automatic worker of %%lakeshore run")
    return _start(plane, launch.automatic_record(queue, environment_id()), launch.Daemon())


def ensure_for_submit(plane: Plane, queue: str) -> None:
    """Like `ensure`, for a job that a worker in a kernel can also run. Do nothing on Windows."""
    if not _is_possible(plane):
        return
    now = time.time()
    shares = [share_of(row["worker_id"]) for row in plane.workers(queue) if is_present(row, now)]
    if Share(environment=None) not in shares:
        ensure(plane, queue)
        from lakeshore.notebook import preload_plans  # `run` does not need it

        preload_plans.send_to(plane, queue)


def is_starting(plane: Plane, queue: str) -> bool:
    """Return whether a worker for the queue has been launched, but may not have requested a job yet."""
    records = record.living(plane, queue).values() if _is_possible(plane) else ()
    return any(found.starts or time.time() - found.started_at < PRESENT_SECONDS for found in records)


def start_command(plane: Plane, queue: str) -> str:
    """Return the magic that starts a worker for a queue. If possible, that worker outlives the kernel."""
    detach = " --detach" if _is_possible(plane) else ""
    return f"%lakeshore worker start {shlex.quote(queue)}{detach}{flag(plane)}"


def _is_possible(plane: Plane) -> bool:
    return hasattr(os, "fork") and bool(capabilities(plane).variables())


def concurrency_flags(concurrency: int) -> list[str]:
    """Return the flags of a worker that runs this many jobs at once, each in a child process."""
    return [f"{_CONCURRENCY}{concurrency}"] if concurrency > 1 else []


def start(
    plane: Plane,
    queue: str,
    *,
    root: str | None,
    allow_pickled: bool,
    concurrency: int = 1,
    supervised: Sequence[str] | None = None,
) -> DetachedProcess:
    """Start a worker that runs the jobs of a queue until it is stopped, or return the running one.

    With `supervised`, start ``lakeshore worker start`` with these arguments instead of a single worker.

    Raises
    ------
    ValueError
        If the queue name is invalid.
    DispatchError
        If another process cannot open this plane, or the process cannot be started.
    """
    check_name(queue, "queue")
    posix.require("worker start --detach", THREAD_INSTEAD)
    if not capabilities(plane).variables():
        raise DispatchError(
            f"cannot start a detached worker: the store {plane!r} is only available in this process, but a "
            "detached worker runs in its own process. Omit --detach, or keep the jobs in a SQLite file"
        )
    path = record.path_of(plane, queue, None)
    daemon = launch.Daemon(arguments=concurrency_flags(concurrency))
    if supervised is not None:
        daemon = Supervised(arguments=supervised)
    deadline = time.monotonic() + _FORK_SECONDS
    while time.monotonic() < deadline:
        wanted = Record(queue=queue, started_at=time.time(), root=root, allow_pickled=allow_pickled)
        _start(plane, wanted, daemon)
        found = record.read_at(path)
        if found is not None and found.pid:
            return DetachedProcess(path, found)
        time.sleep(0.01)
    raise DispatchError(
        "cannot start a detached worker: timed out waiting for another process to start the worker. That "
        f"process holds the lock file {path}. Try again. If the error persists, delete the lock file"
    )


def running(plane: Plane) -> list[DetachedProcess]:
    """Return the detached workers of a plane, except those of kernels and of other Python environments."""
    records = [(path, r) for path, r in record.living(plane, None).items() if not kernel_of(r.queue)]
    return [DetachedProcess(path, r) for path, r in records if r.environment in (None, environment_id())]


class DetachedProcess:
    """A kernel's handle to a detached worker, with the same attributes as a `WorkerThread`."""

    def __init__(self, path: Path, found: Record) -> None:
        self._path = path
        self._record = found
        self.pid = found.pid
        self._stop_called = False

    @functools.cached_property
    def concurrency(self) -> int:
        """The number of jobs that the worker runs at once, according to its command line."""
        numbers = (word.removeprefix(_CONCURRENCY) for word in self._command if word.startswith(_CONCURRENCY))
        return next((int(number) for number in numbers if number.isdecimal()), 1)

    @property
    def is_supervisor(self) -> bool:
        """Whether the process starts the workers, instead of being one."""
        return is_supervisor(self._command)

    @property
    def sharing(self) -> list[str]:
        """The flags that say how the workers share the machine. See `lakeshore.worker.supervised`."""
        return sharing_flags(self._command)

    @property
    def log(self) -> Path:
        """The path of the log."""
        return self._path.with_suffix(".log")

    def has_asked(self, workers: Iterable[WorkerRow]) -> bool:
        """Return whether a plane's workers include this process, or all that it supervises."""
        pids = {self.pid}
        if self.is_supervisor:
            from lakeshore.base.processes import tree  # a submit does not need it

            with tree.UNLESS_UNREADABLE:
                pids = {each.pid for each in tree.descendants(self.pid) if each.ppid() == self.pid} or pids
        return pids <= {worker["pid"] for worker in workers}

    @functools.cached_property
    def _command(self) -> list[str]:
        # A process has no command line while it replaces its program.
        poll_until(lambda: any(self._words()) or not self.running, time.monotonic() + 1, 0.01)
        return self._words()

    def _words(self) -> list[str]:
        try:
            _, _, words = inspect(self.pid)
        except OSError:
            return []
        return words

    @property
    def record(self) -> Record:
        """The worker's record, or the last one seen if another worker has replaced this worker."""
        found = record.read_at(self._path)
        if found is not None and found.pid == self.pid:
            self._record = found
        return self._record

    @property
    def running(self) -> bool:
        """Whether the process is still alive."""
        return self._record.is_alive

    @property
    def stopping(self) -> bool:
        """Whether this kernel asked the worker to stop and the worker is still alive."""
        return self._stop_called and self.running

    @property
    def executed(self) -> int:
        """The number of jobs run so far."""
        return self.record.executed

    @property
    def current(self) -> str | None:
        """The id of the running job, or None."""
        return self.record.current if self.running else None

    @property
    def error(self) -> str | None:
        """The last line of the log if the worker exited with an error, otherwise None."""
        if self._stop_called or self.running or not self.record.starts:
            return None
        return f"{record.last_output(self.log)[-1]} (see the log at {self.log})"

    def stop(self, drain: bool, timeout: float) -> None:
        """Ask the process to drain, without waiting."""
        if self.running and not self._stop_called:  # a second signal would end the job's grace period
            self._stop_called = True
            posix.send_signal(self.pid, signal.SIGTERM)


def _start(plane: Plane, wanted: Record, daemon: launch.Daemon) -> bool:
    """Start a worker unless another worker has locked the record. Return whether a worker was started."""
    is_automatic = wanted.environment is not None
    file = capabilities(plane).path
    path = record.path_of(plane, wanted.queue, wanted.environment)
    log = path.with_suffix(".log")
    attempt = launch.Launch(
        path=path,
        log=log,
        wanted=wanted,
        daemon=replace(daemon, file=file),
        variables=_variables(plane, is_automatic=is_automatic),
        folder=path.parent if is_automatic else None,  # an automatic worker belongs to no notebook
    )
    try:
        if file is None:
            settings.read().home.mkdir(mode=0o700, parents=True, exist_ok=True)
        _make_own_folder(path.parent)
        if not poll_until(lambda: not _is_exiting(path), time.monotonic() + _EXIT_SECONDS, 0.01):
            raise OSError(
                f"the previous worker has not finished exiting after {_EXIT_SECONDS:g} seconds. It may be "
                "blocked on a slow or unavailable disk"
            )
        return attempt.start_orphan()
    except launch.StartsFailed:
        output = "".join(f"    {line}\n" for line in record.last_output(log))
        raise DispatchError(
            f"the worker for queue {wanted.queue!r} exited immediately after starting, {launch.MOST_STARTS} "
            f"times in a row. Its last output was:\n{output}The full log is in {log}. Fix the problem, then "
            "run the cell again."
        ) from None
    except OSError as error:
        raise DispatchError(
            f"cannot start a worker for queue {wanted.queue!r}: {error}. Fix the problem, or start a "
            "worker in a terminal with `lakeshore worker start`."
        ) from error


def _is_exiting(path: Path) -> bool:
    """Return whether the worker of a record has ended, but still holds the lock.

    Linux shows a killed process as a zombie once its main thread has exited. Its files stay open until its
    last thread has exited too, and a thread that is writing to a busy disk can take seconds.
    """
    found = record.read_at(path)
    if found is None or exists(found.pid):
        return False
    return len(glob.glob(f"/proc/{found.pid}/task/*")) > 1  # noqa: PTH207 - the process may vanish meanwhile


def _make_own_folder(folder: Path) -> None:
    """Create the directory of the records. It lies beside the SQLite file, where others may write too."""
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.lstat().st_uid != os.geteuid():
        raise PermissionError(f"the directory {str(folder)!r} belongs to another user")


def _variables(plane: Plane, *, is_automatic: bool) -> dict[str, str]:
    """Return the kernel's initial environment, plus the variables that the worker needs to open the plane.

    Variables that one notebook has set later must not reach the jobs of other notebooks. A worker that the
    user starts explicitly also gets the notebook's current ``LAKESHORE_`` variables.
    """
    variables: dict[str, str] = psutil.Process().environ()
    if not is_automatic:
        variables |= {name: value for name, value in os.environ.items() if name.startswith("LAKESHORE_")}
    kept = {name: value for name, value in variables.items() if not name.startswith(_OF_KERNEL + _OF_PLANE)}
    current = settings.read()
    kept["LAKESHORE_HOME"] = str(current.home)
    kept["LAKESHORE_ALLOW_NETWORK_FS"] = str(int(current.allow_network_fs))
    return kept | capabilities(plane).variables()
