"""``lakeshore worker``: starts and supervises `python -m lakeshore.daemon`, lists workers, and stops them."""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from subprocess import PIPE
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from typer import Option

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.gpus import gpu_environments, visible_gpus, with_assignment
from lakeshore.base.gpus.pool import exclusive_environments
from lakeshore.base.locks import Lock
from lakeshore.base.posix import handling_signals
from lakeshore.base.processes import identity
from lakeshore.base.retry import poll_until
from lakeshore.base.text import nearest, parse_duration, plural
from lakeshore.cli import output
from lakeshore.cli.jobs import list_workers
from lakeshore.cli.options import (
    Json,
    PlaneOptions,
    Queue,
    default_file,
    probe,
    read_value,
    with_any_plane,
)
from lakeshore.cli.output import FAILED
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.planes.default import is_postgres, open_plane
from lakeshore.planes.personal import member_of, owner_of_worker
from lakeshore.planes.workers import is_gone, none_for
from lakeshore.worker import record
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.launch import Daemon, is_stoppable
from lakeshore.worker.options import DRAIN, DRAIN_AT_ONCE
from lakeshore.worker.supervised import Sharing, is_supervisor

if TYPE_CHECKING:
    from lakeshore.cli.detaching import SupervisorRecord

worker_app = typer.Typer(help="Run, list and stop workers.", no_args_is_help=True, rich_markup_mode=None)
_CHECK_SECONDS: Final = 3.0
_DAEMON_FLAGS: dict[str, Any] = {
    "context_settings": {"allow_extra_args": True, "ignore_unknown_options": True},
    "epilog": (
        "Select the queue with QUEUE, --queue QUEUE or LAKESHORE_QUEUE. Select the store or control plane "
        "with --plane DIR|URL (alias: --store), or read its address from a file with --store-file FILE. All "
        "other flags are passed to the worker process; see python -m lakeshore.daemon --help."
    ),
}
_POLL_SECONDS: Final = 0.05
_SIGNAL_SECONDS: Final = 0.25


@worker_app.command(**_DAEMON_FLAGS)
def start(
    context: typer.Context,
    workers: Annotated[
        int, Option(min=1, help="Number of worker processes. With --gpus, this is the number per GPU.")
    ] = 1,
    gpus: Annotated[
        str | None,
        Option(
            metavar="N,…",
            help="Start a worker on each of these GPUs. Accepts 'all', GPU numbers such as 0,1, or GPU "
            "UUIDs.",
        ),
    ] = None,
    gpus_per_worker: Annotated[
        int | None,
        Option(
            min=1,
            metavar="N",
            help="Give each worker N of the GPUs in --gpus, or N of all GPUs. A job with N ranks needs that "
            "many.",
        ),
    ] = None,
    exclusive: Annotated[
        bool,
        Option(
            "--exclusive",
            help="Give each job its GPUs to itself, among all workers of this machine that have this option. "
            "A job with N ranks gets N of the GPUs in --gpus. With a personal token, this is the default.",
        ),
    ] = False,
    share_gpus: Annotated[bool, Option("--share-gpus", help="With a personal token, lock no GPUs.")] = False,
    detach: Annotated[
        bool, Option("--detach", help="Run the workers in the background, also after you have logged out.")
    ] = False,
    detached: Annotated[
        int | None, Option(hidden=True, help="File descriptor of the record that --detach creates.")
    ] = None,
) -> None:
    """Run workers until Ctrl-C, SIGTERM or `worker stop`. With a personal token, they run only your jobs."""
    own_record = None
    if detached is not None:
        from lakeshore.cli.detaching import SupervisorRecord  # imports the worker, like `_daemon_arguments`

        own_record = read_value(lambda _: SupervisorRecord(detached), str(detached), "--detached")
    if exclusive and share_gpus:
        raise typer.BadParameter("--exclusive and --share-gpus cannot be used together. Omit one of the two.")
    sharing = Sharing(gpus, gpus_per_worker, exclusive, share_gpus, workers=workers if workers > 1 else None)
    arguments = _daemon_arguments(context.args, context.command)
    environments: list[dict[str, str]] = [{}]
    if gpus is not None or gpus_per_worker is not None:
        is_personal = not exclusive and _is_personal(arguments, waits=not detach)
        if is_personal and gpus == "all" and not visible_gpus():  # a lab has one command for all machines
            output.note("no GPU is visible, so the jobs will run without one")
        else:
            in_groups = functools.partial(gpu_environments, group=gpus_per_worker or 1)
            environments = read_value(in_groups, "all" if gpus is None else gpus, "--gpus")
            exclusive |= is_personal and not share_gpus and sys.platform == "linux"
    elif exclusive:
        raise typer.BadParameter("--exclusive needs GPUs, so add --gpus all or omit --exclusive.")
    elif workers > 1 and (visible := visible_gpus()):
        shared = f"{len(visible)} {plural(len(visible), 'GPU')}"
        output.note(f"{workers} workers will share {shared}. To start one worker per GPU, use --gpus all")
    if exclusive:
        environments = _exclusive(environments, arguments)
    if detach:
        from lakeshore.cli import detaching  # as above

        return detaching.detach(sharing, arguments, context.args)
    environments *= workers
    limits = thread_limits(len(environments) * _processes_of_daemon(arguments))
    environments = [with_assignment(os.environ | limits | each) for each in environments]
    raise typer.Exit(Supervisor(arguments, environments, own_record).run())


def _is_personal(arguments: list[str], *, waits: bool) -> bool:
    """Return whether workers have a personal token. Like them, this `waits` for an unavailable server."""
    from lakeshore import daemon

    _, environment, _ = daemon.parse(arguments)
    while environment.url is not None and not is_postgres(environment.url):
        try:
            with closing(open_plane(environment)) as plane:
                probe(plane, _CHECK_SECONDS)
                return member_of(plane) is not None
        except PlaneUnavailable as exc:
            if not waits:  # the detached process asks again
                return False
            output.note(f"waiting for the control plane: {exc}")
            time.sleep(_CHECK_SECONDS)
    return False


def _exclusive(environments: list[dict[str, str]], arguments: list[str]) -> list[dict[str, str]]:
    """Return the environments of workers that lock their GPUs."""
    from lakeshore import daemon

    if daemon.parser().parse_args(arguments).isolation == "inline":
        raise typer.BadParameter(
            "--exclusive, which is the default with a personal token, frees a GPU by ending the job's "
            "process, so omit --isolation inline."
        )
    try:
        return exclusive_environments(environments)
    except ValueError as exc:
        raise typer.BadParameter(f"--exclusive {exc}.") from None


def _processes_of_daemon(arguments: list[str]) -> int:
    """Return the number of processes in which a daemon with these arguments runs jobs."""
    from lakeshore import daemon

    flags = daemon.parser().parse_args(arguments)
    return int(flags.concurrency) if flags.isolation == "process" else 1


@worker_app.command(**_DAEMON_FLAGS)
def once(context: typer.Context) -> None:
    """Run at most one job, then exit."""
    raise typer.Exit(run_once(_daemon_arguments(context.args, context.command)))


worker_app.command("status")(list_workers)


@worker_app.command()
@partial(with_any_plane, patience=0)  # `_stoppable` decides how long to wait for a control plane
def stop(
    plane: Plane,
    queue: Queue = None,
    timeout: Annotated[str, Option(metavar="S", help="Seconds to wait for the workers to exit.")] = "45",
    now: Annotated[bool, Option("--now", help="Return running jobs to the queue immediately.")] = False,
    json: Json = False,
) -> None:
    """Stop the workers that you started on this machine."""
    posix.require("worker stop")
    seconds = read_value(parse_duration, timeout, "--timeout")
    host = socket.gethostname()
    detached = record.living(plane, queue).values()
    workers = sorted(_stoppable(plane, queue, has_detached=bool(detached)), key=lambda row: row["seen_at"])
    latest: dict[int, Mapping[str, Any]] = {
        worker["pid"]: worker for worker in workers if worker["host"] == host
    }
    for found in detached:  # the plane knows neither a starting worker nor a supervisor
        if found.pid not in latest or latest[found.pid]["seen_at"] < found.started_at:
            starting = {
                "worker_id": "starting" if found.starts else "detached",
                "queue": found.queue,
                "pid": found.pid,
            }
            latest[found.pid] = starting | {"seen_at": found.started_at}
    rows: list[dict[str, Any]] = []
    draining: list[tuple[Process, dict[str, Any]]] = []
    with ExitStack() as stack:
        for pid, worker in latest.items():
            try:
                process = Process(pid)
            except ProcessLookupError:
                continue
            stack.callback(process.close)
            reason = process.why_not(worker["seen_at"])
            row = {name: worker[name] for name in ("worker_id", "queue", "pid")}
            rows.append(row | {"outcome": "left alone", "reason": reason})
            if reason is None:
                process.send(signal.SIGTERM)
                if now:
                    process.send(signal.SIGINT)  # a different signal, because two SIGTERMs may be merged
                draining.append((process, rows[-1]))
        end = time.monotonic() + seconds
        with output.progress_bar("draining", quiet=json) as show_progress:
            for done, (process, row) in enumerate(draining):
                show_progress(done, len(draining), f"{done} of {len(draining)}")
                has_ended = process.ended_within(max(0.0, end - time.monotonic()))
                row["outcome"] = "stopped" if has_ended else "drains"
    empty = "no workers are running on this machine"
    if not rows and queue is not None:
        others = [worker for worker in plane.workers() if worker["host"] == host and not is_gone(worker)]
        empty = none_for(queue, others) or empty
    output.answer(rows, partial(output.print_table, if_empty=empty), json=json)
    if any(row["outcome"] == "drains" for row in rows):
        raise typer.Exit(FAILED)


def _stoppable(plane: Plane, queue: str | None, *, has_detached: bool) -> list[WorkerRow]:
    """List a plane's workers. Detached ones have records, so they can be stopped while it is unavailable."""
    try:
        probe(plane, _CHECK_SECONDS if has_detached else None)
        member = member_of(plane)
        workers = plane.workers(queue)
    except PlaneUnavailable:
        if not has_detached:
            raise
        output.note("the store or control plane is unavailable, so only detached workers are stopped")
        return []
    # Several members may use one account.
    return [worker for worker in workers if member is None or owner_of_worker(worker) in (None, member)]


def _daemon_arguments(arguments: list[str], command: Any = None) -> list[str]:
    """Validate a daemon's arguments before it starts, and return them without the store and the token.

    Those two are passed in the environment, because other users can list a process's arguments. The options
    of `command` are included in the suggestions for a misspelled option.
    """
    from lakeshore import daemon  # imports the worker, which other commands do not need
    from lakeshore.planes.http.access import Address

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    actions = [
        parser.add_argument("--plane", "--store"),
        parser.add_argument("--store-file", type=Path),
        parser.add_argument("--url"),
        parser.add_argument("--token"),
    ]
    try:
        own, arguments = parser.parse_known_args(arguments)
    except argparse.ArgumentError as exc:
        raise typer.BadParameter(f"{exc.argument_name}: expected a value.") from None
    own_flags = [flag for parameter in getattr(command, "params", ()) for flag in parameter.opts]
    known = [
        *own_flags,
        *(flag for action in actions for flag in action.option_strings),
        *daemon.parser().flags,
    ]
    for name in (word.partition("=")[0] for word in arguments if word.startswith("--")):
        if name not in known:
            raise typer.BadParameter(f"No such option: {name}.{nearest(name, known)}")
    url, file = PlaneOptions(plane=own.plane, store_file=own.store_file, url=own.url).address
    if file is not None:
        arguments += _select_file(file)
        os.environ.pop("LAKESHORE_URL", None)
    elif url is not None and is_postgres(url):
        os.environ["LAKESHORE_URL"] = url
    elif url is not None:
        arguments += ["--url", url]
    if own.token:
        os.environ["LAKESHORE_CLIENT_TOKEN"] = own.token
        if url is not None:  # the variable is only sent to this address
            os.environ["LAKESHORE_URL"] = url
    flags, environment, _ = daemon.parse(arguments)
    if environment.url is None:
        default_file(environment)  # rejects a LAKESHORE_HOME that is a file
    elif not is_postgres(environment.url):
        Address.read(environment.url, insecure=environment.insecure)
    root = flags.root or environment.root
    if root is not None and not Path(root).expanduser().exists():
        option = "--root" if flags.root else "LAKESHORE_ROOT"
        raise typer.BadParameter(
            f"{option} {str(root)!r}: directory not found. Create it, or correct the path."
        )
    return arguments


def _select_file(address: str) -> list[str]:
    """Make workers use a SQLite file, or the default file in a directory. Return any arguments for that."""
    path = Path(address.removeprefix("sqlite:///")).expanduser().absolute()
    if path.name == settings.read().database.name:
        path = path.parent
    elif path.is_file():
        return [f"--file={path}"]
    elif path.suffix and not path.is_dir():
        raise typer.BadParameter(
            f"--plane {address!r}: file not found. Correct the path, or pass a directory for a new store."
        )
    os.environ["LAKESHORE_HOME"] = str(path)
    return []


# Finds, stops and supervises worker processes. A plane stores a worker's pid, but the system reuses a pid
# after its process exits. A process is therefore first pinned (with a pidfd, if available), then verified,
# and only then signalled.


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
