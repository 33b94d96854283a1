"""Start, stop and display this kernel's workers: threads, or a process that exits with the kernel.

There is one worker for each plane and queue, and starting it again returns the running worker. Detached
workers (see `lakeshore.notebook.detached_workers`) are displayed and stopped in the same way, but they
outlive the kernel and the extension.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import threading
import time
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from lakeshore.base.locks import Lock
from lakeshore.base.retry import poll_until
from lakeshore.base.text import age
from lakeshore.errors import DispatchError
from lakeshore.notebook import detached_workers, member_workers, preload_plans
from lakeshore.notebook.detached_workers import DetachedProcess
from lakeshore.notebook.panels.worker_panel import WorkerPanel, error_text, worker_line
from lakeshore.notebook.planes import flag, named_planes
from lakeshore.notebook.tables import Table, say
from lakeshore.notebook.worker_process import WorkerProcess
from lakeshore.operations.holders import holders
from lakeshore.operations.mismatch import inventories_of, inventory_cells
from lakeshore.operations.shown_workers import shown_workers
from lakeshore.planes.contract import Plane, WorkerRow
from lakeshore.planes.default import agent_url, default_plane, require_own_workers
from lakeshore.planes.place import environment_id
from lakeshore.planes.workers import PRESENT_SECONDS, Share, is_gone, none_for
from lakeshore.queues.sync import SyncQueue
from lakeshore.version import __version__
from lakeshore.worker.supervised import Sharing
from lakeshore.worker.thread import WorkerThread

STOP_SECONDS = 2.0
"""How long `stop` waits for a running job to finish."""
IDLE_SECONDS = 10.0
"""How long `stop` waits for an idle worker to exit."""
UNLOAD_SECONDS = 2.0
START_SECONDS = 5.0
"""How long `start` waits for a process to request its first job."""
_AWAITED_SECONDS = 60.0
"""The same for a supervisor, which first examines the GPUs, and for a member's worker."""
_COLUMNS = ("queue", "kind", "state", "executed", "current", "error")
_LOOK_SECONDS = 0.05


@dataclass(frozen=True)
class Options:
    """The options of ``%lakeshore worker start``.

    Attributes
    ----------
    threads : int
        The number of jobs that run concurrently, each in a thread of the kernel.
    process : bool
        Use a child process instead of threads.
    detach : bool
        Use a process that outlives the kernel, which an earlier kernel may have started.
    workers : int, optional
        The number of jobs that run concurrently, each in a process. It implies `process` or `detach`.
    root : str, optional
        The root directory of `run.write` and `run.read`. Defaults to the working directory.
    gpus, gpus_per_worker, exclusive, share_gpus
        The options of ``lakeshore worker start`` with these names. Each of them implies `detach`.
    """

    threads: int = 1
    process: bool = False
    detach: bool = False
    root: str | None = None
    allow_pickled: bool = False
    workers: int | None = None
    gpus: str | None = None
    gpus_per_worker: int | None = None
    exclusive: bool = False
    share_gpus: bool = False

    def __post_init__(self) -> None:
        if self.workers is not None and self.threads > 1:
            raise ValueError(
                "--workers starts processes, so it cannot be combined with --threads. Omit one of the two"
            )
        if self.sharing and (self.process or self.threads > 1):
            option = self.sharing[0].partition("=")[0]
            raise ValueError(f"{option} starts detached workers, so omit --process and --threads")

    @property
    def sharing(self) -> list[str]:
        """The flags for a supervisor of several workers, or none if the options do not need one."""
        sharing = Sharing(self.gpus, self.gpus_per_worker, self.exclusive, self.share_gpus)
        n_workers = None if self.workers == 1 else self.workers
        return sharing._replace(workers=n_workers).flags() if any(sharing) else []

    @property
    def is_process(self) -> bool:
        """Whether the worker is a process that exits with the kernel."""
        return not (self.detach or self.sharing) and (self.process or self.workers is not None)

    @property
    def kind(self) -> str:
        """The `KernelWorker.kind` of such a worker."""
        n_processes = self.workers or 1
        if self.sharing:
            return _supervisor_kind(self.sharing)
        if self.detach:
            return "detached" if n_processes == 1 else f"{n_processes} detached processes"
        if self.is_process:
            return "process" if n_processes == 1 else f"{n_processes} processes"
        return "thread" if self.threads == 1 else f"{self.threads} threads"

    def flags(self) -> list[str]:
        """Return the flags that give these options."""
        flags = [f"--{name}" for name in ("detach", "process") if getattr(self, name)]
        if self.threads > 1:
            flags.append(f"--threads {self.threads}")
        if self.sharing:
            flags += [shlex.join(flag.split("=", 1)) for flag in self.sharing]
        elif self.workers is not None:
            flags.append(f"--workers {self.workers}")
        if self.root is not None:
            flags.append(f"--root {shlex.quote(self.root)}")
        if self.allow_pickled:
            flags.append("--allow-pickled")
        return flags


def _supervisor_kind(sharing: list[str]) -> str:
    return f"detached with {' '.join(sharing)}" if sharing else "detached"


@dataclass(eq=False)
class KernelWorker:
    """A worker that runs in this kernel, in a child process of the kernel, or in a detached process.

    Attributes
    ----------
    queue : str
        The queue that the worker takes jobs from.
    kind : str
        ``"thread"``, ``"N threads"``, ``"process"``, ``"N processes"``, ``"detached"``,
        ``"N detached processes"``, ``"detached with FLAGS"`` or ``"automatic"``.
    n_starts : int
        How often this kernel was asked to start the worker.
    """

    plane: Plane
    queue: str
    _runner: WorkerThread | WorkerProcess | DetachedProcess
    kind: str
    root: str | None
    allow_pickled: bool
    n_starts: int = 0

    def __post_init__(self) -> None:
        self._has_asked = isinstance(self._runner, DetachedProcess) and not self._runner.record.starts

    @property
    def is_detached(self) -> bool:
        """Whether the worker outlives this kernel."""
        return isinstance(self._runner, DetachedProcess)

    @property
    def is_supervisor(self) -> bool:
        """Whether the process starts the workers that the plane lists, instead of being one."""
        return isinstance(self._runner, DetachedProcess) and self._runner.is_supervisor

    @property
    def n_processes(self) -> int:
        """The number of jobs that it runs concurrently in processes, or 0 for a worker in threads."""
        return 0 if isinstance(self._runner, WorkerThread) else self._runner.concurrency

    @property
    def pid(self) -> int:
        """The id of the process that runs the jobs."""
        if isinstance(self._runner, WorkerThread):
            return os.getpid()
        return self._runner.pid

    @property
    def running(self) -> bool:
        """Whether the worker is still alive."""
        return self._runner.running

    @property
    def stopping(self) -> bool:
        """Whether the worker was asked to stop but is still alive."""
        return self._runner.stopping

    @property
    def starting(self) -> bool:
        """Whether the worker has not requested a job yet."""
        if not self._has_asked and isinstance(self._runner, DetachedProcess):
            self._has_asked = self._runner.has_asked(self.plane.workers(self.queue))
        elif not self._has_asked:
            self._has_asked = isinstance(self._runner, WorkerThread) or any(
                row["pid"] == self.pid for row in self.plane.workers(self.queue)
            )
        return not self._has_asked and self.running

    @property
    def state(self) -> str:
        """``"starting"``, ``"running"``, ``"stopping"``, ``"stopped"``, or ``"ended"`` after an error."""
        if not self.running:
            return "ended" if self.error else "stopped"
        if self.stopping:
            return "stopping"
        if self.starting:
            return "starting"
        return "running"

    @property
    def executed(self) -> int:
        """The number of jobs started so far."""
        return self._runner.executed

    @property
    def current(self) -> str | None:
        """The id of the running job, or None."""
        return self._runner.current

    @property
    def error(self) -> str | None:
        """The error that ended the worker, or None."""
        return error_text(self._runner.error)

    def tell_to_stop(self, *, drain: bool = True) -> None:
        """Ask the worker to stop, without waiting. If `drain` is false, a thread releases its job at once."""
        self._runner.stop(drain, timeout=0)

    def note(self) -> str | None:
        """Return what a stopping worker is waiting for, or None if the worker is not stopping."""
        if not self.stopping:
            return None
        id = self.current
        if id is None:
            return "stopping"
        row = self.plane.get(id)
        if row is not None and row["state"] == "running":
            return f"stopping: {id} is still running and will be requeued after the grace period"
        return f"stopping: {id} did not stop and is being abandoned"

    def __repr__(self) -> str:
        return worker_line(self, self.kind, self.current)

    def _ipython_display_(self) -> None:
        show_worker(self, plane=self.plane, kind=self.kind)


class _AutomaticThread(WorkerThread):
    """The automatic worker on Windows. It leaves the jobs of other directories to their own kernels."""

    def _share(self) -> Share:
        return Share(environment_id())


_workers: dict[tuple[int | str, ...], KernelWorker] = {}
_stopping: list[KernelWorker] = []
"""Workers that were asked to stop but had not exited yet."""
_found: dict[int, KernelWorker] = {}
"""The detached workers known to this kernel, by pid."""
_lock = Lock()


def _detached(plane: Plane, process: DetachedProcess) -> KernelWorker:
    """Return the unique `KernelWorker` of a detached process. The caller must hold the lock."""
    if process.pid not in _found:
        found = process.record
        kind = Options(detach=True, workers=process.concurrency).kind
        if found.environment is not None:
            kind = "automatic"
        elif process.is_supervisor:
            kind = _supervisor_kind(process.sharing)
        _found[process.pid] = KernelWorker(plane, found.queue, process, kind, found.root, found.allow_pickled)
    _found[process.pid].plane = plane  # the previous plane may have been closed
    return _found[process.pid]


def _launch(plane: Plane, queue: str, options: Options) -> KernelWorker:
    """Start a worker. The caller must hold the lock."""
    root = options.root
    allow_pickled = options.allow_pickled
    if options.detach or options.sharing:
        process = detached_workers.start(
            plane,
            queue,
            root=root,
            allow_pickled=allow_pickled,
            concurrency=options.workers or 1,
            supervised=options.sharing or None,
        )
        return _detached(plane, process)
    q = SyncQueue(queue, dispatch=plane)
    runner: WorkerThread | WorkerProcess
    if options.is_process:
        concurrency = options.workers or 1
        runner = WorkerProcess(plane, queue, root=root, allow_pickled=allow_pickled, concurrency=concurrency)
    else:
        allowed = {"allow_pickled": True} if allow_pickled else {}  # the default depends on the plane
        runner = WorkerThread(q, root=root, concurrency=options.threads, **allowed).start()
    return KernelWorker(plane, queue, runner, options.kind, root, allow_pickled)


def start(plane: Plane, queue: str, **options: Any) -> KernelWorker:
    """Start this kernel's worker for a queue, or return the running worker unless it is stopping.

    For a process, wait up to `START_SECONDS` until the process requests its first job. See `Options`.

    Raises
    ------
    ValueError
        If the queue name or the root is invalid.
    DispatchError
        If another process cannot open this plane.
    """
    require_own_workers(plane)
    wanted = Options(**options)
    is_personal = member_workers.is_personal(plane)
    with _lock:
        existing = _workers.get((id(plane), queue))
        if existing is not None and existing.running and not existing.stopping:
            existing.n_starts += 1
            return existing
        worker = _launch(plane, queue, wanted)
        worker.n_starts += 1
        if existing is not None:
            _stopping.append(existing)
        _workers[id(plane), queue] = worker
    preload_plans.send_to(plane, queue)
    deadline = time.monotonic() + (_AWAITED_SECONDS if worker.is_supervisor or is_personal else START_SECONDS)
    poll_until(lambda: not worker.starting, deadline, _LOOK_SECONDS)
    if is_personal:  # until the plane knows the worker, shared workers would take the member's next job
        poll_until(
            lambda: member_workers.are_known(plane, queue) or not worker.running, deadline, _LOOK_SECONDS
        )
    return worker


def ensure_thread(plane: Plane, queue: str) -> None:
    """Start the automatic worker as a thread, unless this kernel has a worker for the queue."""
    with _lock:
        own = (worker for worker in _workers.values() if worker.plane is plane and worker.queue == queue)
        if any(worker.running and not worker.stopping for worker in own):
            return
        runner = _AutomaticThread(SyncQueue(queue, dispatch=plane)).start()
        _workers[id(plane), queue, "automatic"] = KernelWorker(plane, queue, runner, "thread", None, False)
    preload_plans.send_to(plane, queue)
    say(["started a worker in a thread. On Windows, jobs run only while this kernel does"])


def stop(queue: str | None = None) -> list[KernelWorker]:
    """Stop and return the workers of a queue, or of all queues.

    If a job does not finish within `STOP_SECONDS`, its worker continues to shut down in the background.
    """
    return _stop(workers_of(queue), drain=True)


def _stop(workers: list[KernelWorker], *, drain: bool) -> list[KernelWorker]:
    """Stop these workers. If `drain` is false, a thread's job returns to the queue immediately."""
    for worker in workers:
        worker.tell_to_stop(drain=drain)
    _wait_for_exit(workers, IDLE_SECONDS if drain else UNLOAD_SECONDS)
    with _lock:
        for key, worker in _workers.copy().items():
            if worker in workers:
                del _workers[key]
                _stopping.append(worker)
        _stopping[:] = [worker for worker in _stopping if worker.running]
    return workers


def _wait_for_exit(workers: list[KernelWorker], timeout: float) -> None:
    """Wait up to `timeout` seconds for the workers to exit, but only `STOP_SECONDS` for those with a job."""
    started = time.monotonic()

    def is_over() -> bool:
        spares_busy = time.monotonic() - started > STOP_SECONDS
        return all(not worker.running or (spares_busy and worker.current) for worker in workers)

    poll_until(is_over, started + timeout, _LOOK_SECONDS)


def stop_all() -> list[str]:
    """Stop all workers except detached ones when the extension is unloaded. Return a message for each."""
    workers = [worker for worker in _known() if not worker.is_detached]
    messages = [_unload_message(worker) for worker in workers if worker.running]
    _stop(workers, drain=False)
    return messages


def _unload_message(worker: KernelWorker) -> str:
    """Say what unloading the extension does to a worker and its job, and how to restart the worker."""
    arguments = shlex.quote(worker.queue) + flag(worker.plane)
    fate = "returns to the queue"
    if worker.n_processes:
        arguments += " --process" if worker.n_processes == 1 else f" --workers {worker.n_processes}"
        fate = "has a grace period to finish"
    sentence = f"the worker for {worker.queue!r} ({worker.kind}) was stopped along with the extension"
    id = worker.current
    if id is not None:
        sentence += f"; {id} {fate}"
    return f"{sentence}. Restart the worker with %lakeshore worker start {arguments}"


def workers_of(queue: str | None) -> list[KernelWorker]:
    """Return this kernel's workers for a queue, or for all queues, including stopping and ended ones.

    The detached workers of the kernel's planes are included, no matter which kernel started them.
    """
    planes = named_planes()
    with contextlib.suppress(DispatchError):  # the kernel's own workers are known without the plane
        planes.append(default_plane())
    with _lock:
        for plane in planes:
            for process in detached_workers.running(plane):
                _detached(plane, process)
    return [worker for worker in _known() if queue in (None, worker.queue)]


def _known() -> list[KernelWorker]:
    with _lock:
        exited = [pid for pid, worker in _found.items() if not worker.running]
        for pid in exited:
            del _found[pid]
        stopping = [worker for worker in _stopping if worker.running]
        return list(dict.fromkeys((*_workers.values(), *stopping, *_found.values())))


def difference(worker: KernelWorker, wanted: Options) -> str | None:
    """Return a message if the running worker is not the requested one, or the user may expect a second."""
    is_process = (wanted.process or wanted.detach) and not (wanted.sharing or worker.is_supervisor)
    is_any_number = is_process and wanted.workers is None
    kind = replace(wanted, workers=worker.n_processes or 1).kind if is_any_number else wanted.kind
    has_kind = kind in ("thread", worker.kind)  # if no kind was requested, any kind will do
    if not (has_kind and wanted.root in (None, worker.root) and wanted.allow_pickled <= worker.allow_pickled):
        advice = " and was not changed. To change it"
    elif is_any_number and worker.n_starts > 1:
        wanted = replace(wanted, root=worker.root, allow_pickled=worker.allow_pickled)
        wanted = replace(wanted, process=False, workers=worker.n_processes + 1)
        advice = f", and no second one was started. To run {wanted.workers} jobs at once"
    else:
        return None
    queue = shlex.quote(worker.queue)
    return (
        f"the worker for {worker.queue!r} is already running as {_running_as(worker)}{advice}, run "
        f"%lakeshore worker stop {queue}, then %lakeshore worker start {' '.join([queue, *wanted.flags()])}"
    )


def _running_as(worker: KernelWorker) -> str:
    """Describe how a worker runs, such as "4 threads" or "a process in /data"."""
    if worker.kind.endswith(("threads", "processes")) or worker.is_supervisor:
        text = worker.kind
    elif worker.is_detached:
        text = "a detached process"
    else:
        text = f"a {worker.kind}"
    if worker.root is not None:
        text += f" in {worker.root}"
    return text


def table(workers: Iterable[KernelWorker], queue: str | None = None) -> Table:
    """Return this kernel's workers as a table. `queue` is the queue that they were filtered by."""
    rows = [_row(worker) for worker in workers]
    columns = list(_COLUMNS)
    if any(row["note"] for row in rows):
        columns.append("note")
    others = []
    if not rows:
        others = [_row(worker) for worker in workers_of(None) if worker.running]
    detach = ", and add --detach for a worker that outlives the kernel" if hasattr(os, "fork") else ""
    advice = f"Use %lakeshore worker start QUEUE{detach}"
    empty = none_for(queue, others) or f"no workers in this kernel. {advice}"
    return Table(rows, columns, empty=empty)


def _row(worker: KernelWorker) -> dict[str, Any]:
    row = {name: getattr(worker, name) for name in _COLUMNS}
    row["note"] = worker.note()
    return row


def _is_present(row: WorkerRow, now: float) -> bool:
    """Return whether an idle worker is still requesting jobs. This kernel's threads are checked directly."""
    if row["pid"] == os.getpid():
        return any(thread.name == f"lakeshore-worker-{row['queue']}" for thread in threading.enumerate())
    return now - row["seen_at"] < PRESENT_SECONDS


def table_of_all(plane: Plane, queue: str | None) -> Table:
    """Return a table of the plane's active workers on all machines, plus all workers of this kernel."""
    rows = _rows_of_all(plane, queue)
    columns = ["worker", "queue", "host", "pid", "version", "seen", "running"]
    inventories = inventories_of(plane, [row for row in rows if "worker_id" in row])
    if inventories:
        for row in rows:
            inventory = inventories.get(row.get("worker_id", ""))
            row.update(inventory_cells(inventory))
        columns += inventory_cells(None)
    _add_holders(plane, rows)
    columns += [name for name in ("owner", "holds", "error", "note") if any(row.get(name) for row in rows)]
    others = [] if rows or queue is None else table_of_all(plane, None)
    if agent_url(plane):
        advice = "The agent on the host starts workers when jobs need them"
    else:
        advice = f"Use {detached_workers.start_command(plane, queue or 'QUEUE')}"
    empty = none_for(queue, others) or f"no active workers. {advice}"
    return Table(rows, columns, empty=empty)


def _add_holders(plane: Plane, rows: list[dict[str, Any]]) -> None:
    """Say in the rows of workers what they keep for a notebook."""
    try:
        found = holders(plane) if rows else []
    except DispatchError:  # the kernel's own workers are listed without the plane
        return
    by_id = {row.get("worker_id"): row for row in rows}
    for holder in found:
        # The slots of one of this kernel's workers share the row of the first.
        row = by_id.get(holder.worker_id) or by_id.get(holder.worker_id.rpartition(".")[0])
        if row is not None and holder.idle_since is not None:
            what = "objects" if holder.has_objects else "imports"
            row["holds"] = f"a notebook's {what}, used {age(holder.idle_since)}"


def _rows_of_all(plane: Plane, queue: str | None) -> list[dict[str, Any]]:
    """Return one row for each worker of this kernel, and one for each active worker elsewhere."""
    own = {(worker.pid, worker.queue): worker for worker in workers_of(queue) if not worker.is_supervisor}
    elsewhere = {"kind": "elsewhere", "state": "running", **dict.fromkeys(("executed", "current", "error"))}
    rows: dict[object, dict[str, Any]] = {}
    now = time.time()
    try:
        seen = shown_workers(plane, queue)
    except DispatchError:  # the kernel's own workers are known without the plane
        if not own:
            raise
        seen = []
    for row in sorted(seen, key=lambda row: len(row["worker_id"])):
        worker = own.get((row["pid"], row["queue"]))
        cells = {**row, "worker": row["worker_id"], "seen": age(row["seen_at"])}
        if worker in rows:  # another thread of the same worker
            rows[worker]["running"] += row["running"]
        elif worker is not None:
            rows[worker] = cells | _row(worker)
        elif not is_gone(row) and (row["running"] or _is_present(row, now)):
            rows[row["worker_id"]] = cells | elsewhere
    for worker in own.values():
        # The worker has not requested a job yet, or uses another plane.
        here = {"host": socket.gethostname(), "pid": worker.pid, "version": __version__, "seen": "not yet"}
        rows.setdefault(worker, {**here, **_row(worker)})
    return list(rows.values())


_panels: weakref.WeakKeyDictionary[Any, WorkerPanel] = weakref.WeakKeyDictionary()


def show_worker(
    worker: KernelWorker | WorkerThread, *, plane: Plane | None = None, kind: str = "thread"
) -> WorkerPanel:
    """Display a worker's status line and update it until the worker exits. Each worker has one panel."""
    panel = _panels.get(worker)
    if panel is None:
        panel = WorkerPanel(worker, plane, kind)
        _panels[worker] = panel
    panel.show()
    return panel
