"""``python -m lakeshore.daemon``: a standalone worker process, which `lakeshore worker` supervises.

Flags override environment variables. An invalid flag or variable is reported in one line, with exit code 2.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.gpus import with_assignment
from lakeshore.base.gpus.pool import Pool
from lakeshore.base.retry import Backoff, poll_until
from lakeshore.base.start_up import lasting_imports
from lakeshore.base.text import nearest, parse_duration
from lakeshore.errors import DispatchError, LakeshoreError, NotSupported, PlaneUnavailable
from lakeshore.planes.contract import check_name
from lakeshore.planes.default import open_plane, require_own_workers
from lakeshore.planes.owners import FAIR
from lakeshore.planes.workers import Share
from lakeshore.worker import os_process, time_limit
from lakeshore.worker.options import DRAIN, DRAIN_AT_ONCE, RETRIES, THREAD_INSTEAD, Event, WorkerOptions
from lakeshore.worker.sigterm_effects import watch

if TYPE_CHECKING:
    from lakeshore.planes.contract import Plane
    from lakeshore.worker.children.spawned import Spawned
    from lakeshore.worker.detached import Detached
    from lakeshore.worker.loop import Worker

IDLE_SLICE: Final = 0.9
"""Seconds an idle worker waits in the plane before it checks whether it must stop."""
PLANE_PATIENCE: Final = 10.0
"""Seconds that a stopping worker waits for the plane once its jobs have finished or its grace period ends."""

_log = logging.getLogger("lakeshore.daemon")


class _Parser(argparse.ArgumentParser):
    """A parser that reports an error in one line. `flags` lists the names of its options."""

    flags: tuple[str, ...] = ()

    def add_argument(self, *names: str, **options: Any) -> argparse.Action:
        action = super().add_argument(*names, **options)
        self.flags += tuple(action.option_strings)
        return action

    def error(self, message: str) -> NoReturn:
        typo = re.search(r"unrecognized arguments: (--[\w-]+)", message)
        hint = nearest(typo[1], self.flags) if typo else ""
        self.exit(2, f"lakeshore: {message.rstrip('.')}.{hint} See python -m lakeshore.daemon --help\n")

    def fail(self, error: Exception) -> NoReturn:
        self.error(error.for_command_line() if isinstance(error, LakeshoreError) else str(error))


def _seconds(text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as exc:
        raise argparse.ArgumentTypeError(str(exc)) from None


def _count(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected an integer >= 0, got {text!r}")
    return int(text)


def parser() -> _Parser:
    """Build the daemon's argument parser."""
    flags_parser = _Parser(
        prog="python -m lakeshore.daemon",
        description="Run the jobs of a queue. Anyone who can submit to it can run code on this machine.",
        allow_abbrev=False,
    )
    add = flags_parser.add_argument
    seconds: dict[str, Any] = {"type": _seconds, "metavar": "S"}
    add(
        "named",
        nargs="?",
        metavar="QUEUE",
        help="name of the queue to take jobs from (same as --queue QUEUE)",
    )
    add("--queue", help="the queue (default: LAKESHORE_QUEUE)")
    add(
        "--root",
        help="directory for the files that jobs access with run.write() and run.read() (default: "
        "LAKESHORE_ROOT, or the current directory)",
    )
    add("--once", action="store_true", help="run at most one job, then exit")
    add("--fair", action="store_true", help="let the owners of jobs take turns, which is the default")
    add("--file", type=Path, help="use this existing SQLite file instead of the one in LAKESHORE_HOME")
    add("--url", help="URL of a control plane (default: LAKESHORE_URL)")
    add("--token", help="token for the control plane (prefer LAKESHORE_CLIENT_TOKEN or --token-file)")
    add("--token-file", help="read the token from this file")
    add("--insecure", action="store_true", help="allow plain HTTP to another machine")
    add("--namespace", help="the namespace (default: LAKESHORE_NAMESPACE, or 'default')")
    add(
        "--allow-pickled",
        action="store_true",
        help="on a control plane or PostgreSQL: also run pickled functions, such as those of a notebook. A "
        "worker with a personal token always runs them",
    )
    add(
        "--allow-module",
        action="append",
        default=[],
        metavar="M",
        help="allow jobs to call the functions of module M. This option can be repeated.",
    )
    add(
        "--no-code-mounts",
        action="store_true",
        help="do not run the source code that is uploaded with a job. This option applies only if the worker "
        "uses a control plane",
    )
    add(
        "--no-job-folders",
        action="store_true",
        help="run jobs in the worker's working directory (by default, a job runs in the directory of its "
        "notebook or its owner)",
    )
    add(
        "--runtime-policy",
        type=str.lower,
        choices=settings.RUNTIME_POLICIES,
        help="how closely the worker's Python version must match the one that was used to submit a job",
    )
    add("--concurrency", type=_count, default=1, metavar="N", help="number of concurrent jobs (default: 1)")
    add(
        "--isolation",
        type=str.lower,
        choices=("process", "inline"),
        default="process",
        help="where job functions run: in a child process (default), or inline in the worker process",
    )
    add("--jobs-per-process", type=_count, metavar="N", help="restart the child process after N jobs")
    add(
        "--lease",
        **seconds,
        default=30.0,
        help="if this worker dies, its jobs are retried after this many seconds (default: 30)",
    )
    add(
        "--retries",
        type=_count,
        default=RETRIES,
        metavar="N",
        help="retries for a failed job (default: 1, which a job of the submit magic gets only after a crash)",
    )
    add(
        "--backoff",
        **seconds,
        default=1.0,
        help="base delay between retries, in seconds; the first retry is immediate (default: 1)",
    )
    add("--grace", **seconds, default=30.0, help="seconds to let jobs finish when stopping (default: 30)")
    add(
        "--after",
        type=_count,
        metavar="PID",
        help="immediately return the jobs of a dead worker to the queue, instead of waiting for their leases "
        "to expire. PID is the dead worker's process id",
    )
    add(
        "--drain-on-eof",
        action="store_true",
        help="stop when standard input closes (used when another process manages this worker)",
    )
    add(
        "--no-run-cells",
        action="store_true",
        help="do not accept jobs submitted with %%%%lakeshore run. This option applies only if the store is "
        "a SQLite file",
    )
    add(
        "--detached",
        type=_count,
        metavar="FD",
        help="file descriptor of the worker's lock file (used when a notebook starts the worker)",
    )
    return flags_parser


def parse(argv: Sequence[str] | None) -> tuple[argparse.Namespace, settings.Settings, WorkerOptions]:
    """Return the parsed flags, the settings with the flags applied, and the worker's options.

    An invalid flag or environment variable is reported in one line, and the process exits with code 2.
    """
    flags_parser = parser()
    flags = flags_parser.parse_args(argv)
    try:
        posix.require("a worker process", THREAD_INSTEAD)
        environment = settings.read_for(flags.url)
        token = flags.token or environment.token
        if flags.token_file:
            token = settings.read_secret(flags.token_file, "--token-file")
        if flags.queue and flags.named and flags.queue != flags.named:
            raise ValueError(f"expected one queue, got {flags.named!r} and {flags.queue!r}")
        flags.queue = flags.queue or flags.named or environment.queue
        if not flags.queue:
            raise ValueError("no queue specified. Pass --queue NAME or set LAKESHORE_QUEUE")
        check_name(flags.queue, "queue")
        if flags.file and flags.url:
            raise ValueError("--file cannot be combined with --url")
        environment = replace(
            environment,
            url=None if flags.file else environment.url,
            token=token,
            token_file=Path(flags.token_file).expanduser().absolute() if flags.token_file else None,
            namespace=flags.namespace or environment.namespace,
            insecure=flags.insecure or environment.insecure,
        )
        check_name(environment.namespace, "namespace")
        require_own_workers(environment.url)
        options = WorkerOptions.checked(
            root=flags.root or environment.root,
            once=flags.once,
            retries=flags.retries,
            allow_pickled=_allows_pickled(flags, environment.url),
            runtime_policy=flags.runtime_policy or environment.runtime_policy,
            lease=flags.lease,
            backoff=flags.backoff,
            concurrency=flags.concurrency,
            isolation=flags.isolation,
            jobs_per_process=flags.jobs_per_process,
            allow_modules=flags.allow_module,
            code_mounts=not flags.no_code_mounts,
            job_folders=not flags.no_job_folders,
            grace=flags.grace,
            on_event=_log_event,
        )
    except (ValueError, NotSupported) as exc:
        flags_parser.fail(exc)
    return flags, environment, options


def _allows_pickled(flags: argparse.Namespace, url: str | None) -> bool | None:
    """Return the option ``allow_pickled``. With a server, the default depends on the worker's token."""
    if url is None or flags.allow_pickled:
        return True
    return None if url.lower().startswith(("http://", "https://")) else False


def main(argv: Sequence[str] | None = None) -> int:
    """Run a worker with the given command-line arguments.

    Returns
    -------
    int
        The exit code: 0 after a drain, 2 for an invalid option, and 3 if the plane rejects this worker, so
        that a restart would not help. With ``--once``, 3 can also mean that the plane is unavailable.
    """
    flags, environment, options = parse(argv)
    logging.basicConfig(
        stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(message)s", datefmt="%H:%M:%S"
    )
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it logs a line for each request
    logging.getLogger("psycopg.pool").setLevel(logging.ERROR)  # it logs several for each connection attempt
    logging.raiseExceptions = False  # a closed stderr must not stop a worker
    settings.forget_token()  # jobs, and processes that they start, inherit the environment
    if flags.detached is None and not flags.drain_on_eof and not flags.once:
        # The user started this worker, so its GPUs are a choice. Others inherit the variables of a kernel.
        os.environ.update(with_assignment(os.environ))
    detached = None
    if flags.detached is not None:
        from lakeshore.worker.detached import Detached

        try:
            detached = Detached(flags.detached)
        except ValueError as exc:
            parser().fail(exc)
    stop = _StopRequests(detached)
    if flags.isolation == "inline":
        watch.start(lambda: stop.is_requested)
    if flags.drain_on_eof:
        stop.watch_stdin()
    plane = spawned = None
    pool = Pool.inherited()
    if not flags.once and flags.isolation == "process" and pool is None:
        from lakeshore.worker.children.spawned import Spawned

        with contextlib.suppress(OSError):  # the worker retries, and reports the error
            spawned = Spawned(flags.concurrency)  # the child starts while this process opens the plane
    try:
        plane = _open(environment, flags.file, stop, once=flags.once)
    except (LakeshoreError, ValueError) as exc:
        parser().fail(exc)
    finally:
        if plane is None and spawned is not None:
            spawned.close()
    if plane is None:
        return 0 if stop.is_requested else 3
    with contextlib.closing(plane):
        if environment.url is None and not plane.trusted:
            _log.warning(
                "other users can write to %r. They could submit jobs, and this worker would run those jobs "
                "under your account. To remove their write access, run `chmod go-w` on the SQLite file and "
                "its directory",
                plane,
            )
        code = 1
        try:
            code = _work(plane, flags, options, stop, spawned, pool)
        finally:
            if code and detached is not None:
                detached.fail()
        return code


class _StopRequests:
    """Receives stop requests, as SIGTERM, SIGINT or SIGHUP, or through standard input.

    The first signal drains, and the second releases the running jobs immediately. A request through standard
    input specifies one of these two actions, and does not count as a signal.
    """

    def __init__(self, detached: Detached | None) -> None:
        self.detached = detached
        self.worker: Worker | None = None
        self.is_requested = self.at_once = False
        self._signals = 0
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup
                signal.signal(number, self._on_signal)
        if settings.allocation():
            signal.signal(signal.Signals[time_limit.SIGNAL_NAME], self._on_time_limit)
        os_process.end_by_default()

    def watch_stdin(self) -> None:
        """Read stop requests from standard input; end of file also drains. Jobs get an empty input."""
        descriptor = os.dup(0)
        with Path(os.devnull).open("rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        threading.Thread(target=self._read, args=(descriptor,), name="lakeshore-eof", daemon=True).start()

    def _read(self, descriptor: int) -> None:
        while data := os.read(descriptor, 1024):
            if DRAIN in data or DRAIN_AT_ONCE in data:
                self._request(at_once=DRAIN_AT_ONCE in data)
        self._request(at_once=False)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._signals += 1
        self._request(at_once=self._signals > 1)
        if number == signal.SIGTERM:  # an inline job's subprocesses may have received it too
            watch.note_signal()

    def _on_time_limit(self, number: int, frame: FrameType | None) -> None:
        self._signals = 0  # SLURM's own signal must not interrupt a cell that is storing its variables
        if self.worker is not None:
            self.worker.reach_time_limit()

    def _request(self, *, at_once: bool) -> None:
        if at_once:
            self.at_once = True
        self.is_requested = True
        if self.detached is not None:
            self.detached.give_way()
        if self.worker is not None:
            self.worker.drain(at_once=at_once)


def _open(
    environment: settings.Settings, file: Path | None, stop: _StopRequests, *, once: bool
) -> Plane | None:
    """Open the plane, retrying while it is unavailable. Return None if a stop is requested first.

    With `once`, or if the store was moved, return None instead of retrying.
    """
    with lasting_imports():
        from lakeshore.worker.heartbeat import is_permanent

    backoff = Backoff(0.5, 30.0)
    logged = ""
    while not stop.is_requested:
        try:
            return open_plane(environment) if file is None else open_file(file, environment.namespace)
        except PlaneUnavailable as exc:
            if str(exc) != logged:
                _log.error("plane unavailable: %s", exc)
                logged = str(exc)
            if once or is_permanent(exc):
                return None
        poll_until(lambda: stop.is_requested, time.monotonic() + backoff.next_pause(), 0.1)
    return None


def open_file(file: Path, namespace: str) -> Plane:
    """Open an existing SQLite file. A missing file is not created, because nobody would submit to it."""
    with lasting_imports():
        from lakeshore.planes.sqlite import Dispatch

    if not file.expanduser().is_file():
        raise ValueError(
            f"--file {str(file)!r}: file not found. Pass the path of an existing lakeshore SQLite file"
        )
    return Dispatch(file, ns=namespace)


def _work(
    plane: Plane,
    flags: argparse.Namespace,
    options: WorkerOptions,
    stop: _StopRequests,
    spawned: Spawned | None,
    pool: Pool | None,
) -> int:
    """Run the worker until it has drained, and return the exit code."""
    with lasting_imports():
        from lakeshore.queues.sync import SyncQueue
        from lakeshore.worker.loop import Worker, expire_leases_of

    os_process.reuse_memory()
    q = SyncQueue(flags.queue, dispatch=plane, kind=FAIR if flags.fair else "fifo")
    detached, share = stop.detached, Share() if flags.no_run_cells else None
    if detached is not None:
        options, share = replace(options, on_event=partial(_record_event, detached)), detached.share
    worker = stop.worker = Worker(
        q,
        options,
        tee=os_process.tee_to(sys.stderr) if detached is None else None,  # the plane has the jobs' output
        on_stuck=lambda: _exit_stuck(plane),
        spawned=spawned,
        share=share,
        on_idle=None if detached is None else detached.end_if_idle,
        claim_wait=IDLE_SLICE,
        pool=pool,
    )
    if detached is not None:
        detached.begin(worker)
    if stop.is_requested:
        worker.drain(at_once=stop.at_once)
    if not flags.once:
        _log.info("worker %s on queue %r, %r", worker.id, q.name, plane)
        if "," in q.name:
            _log.warning(
                "%r is treated as one queue name; to serve several queues, start a worker for each", q.name
            )
    threading.Thread(target=_end_in_time, args=(worker,), name="lakeshore-end", daemon=True).start()
    if flags.after is not None:
        for id in expire_leases_of(plane, q.name, flags.after):
            _log.info("worker process %d died while running job %s; the job will run again", flags.after, id)
    try:
        executed = worker.run()
    except LakeshoreError as exc:
        _log.error("%s", exc.for_command_line())
        return 3 if isinstance(exc, DispatchError) else 1
    if not flags.once:
        _log.info("drained: %d job%s executed", executed, "" if executed == 1 else "s")
    return 0


def _end_in_time(worker: Worker) -> None:
    """Exit the process if an unresponsive plane would keep a stopping worker from exiting."""
    answered = threading.Event()

    def ask() -> None:
        with contextlib.suppress(LakeshoreError):
            worker.plane.get("probe")
            answered.set()

    while True:
        time.sleep(IDLE_SLICE)
        left = worker.heartbeat.time_left()
        if left is None or (left > 0 and worker.has_jobs):
            continue
        answered.clear()
        threading.Thread(target=ask, name="lakeshore-probe", daemon=True).start()
        if not answered.wait(PLANE_PATIENCE):
            break
    _log.warning(
        "the store or control plane is not responding, so this worker is exiting. Another worker can take "
        "over its jobs when their leases expire"
    )
    os._exit(0)


def _exit_stuck(plane: Plane) -> None:
    """Exit while the function of a released job is still running, because a thread cannot be killed."""
    _log.warning(
        "the worker is exiting because a job did not stop when asked to. The job was returned to the queue"
    )
    plane.close()
    os._exit(0)


def _record_event(detached: Detached, event: Event) -> None:
    _log_event(event)
    detached.note(event)


def _log_event(event: Event) -> None:
    """Log one line when a job starts or finishes, and when the plane's availability changes."""
    label = f" {event.name}" if event.name else ""
    if event.kind == "started":
        _log.info("start %s%s attempt %d", event.id, label, event.attempt)
    elif event.kind == "ended":
        tail = f": {event.detail}" if event.detail else ""
        _log.info("%s %s%s after %.2f s%s", event.ending, event.id, label, event.seconds, tail)
    elif event.kind == "plane_away":
        _log.error("plane unavailable: %s", event.detail)
    else:
        _log.info("the plane is available again")


if __name__ == "__main__":
    sys.exit(main())
