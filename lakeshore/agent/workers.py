"""Start a worker for each GPU while jobs are waiting, and choose its GPU.

Each queue has a slot for each GPU, or one slot on a host without GPUs. A slot is a `lakeshore.worker.record`
file, so a new agent finds the workers of an earlier one. A worker exits by itself when it is idle.

Any idle worker may take the next job, so a job is kept off a crowded GPU by not having a worker there.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from lakeshore import settings
from lakeshore.agent.control import running_workers
from lakeshore.agent.environments import WorkerSpec
from lakeshore.agent.layout import Layout
from lakeshore.base import posix
from lakeshore.base.gpus import Assignment, with_assignment
from lakeshore.base.gpus.load import Load, Loads
from lakeshore.base.locks import Lock
from lakeshore.base.own_programs import activated
from lakeshore.base.processes import tree
from lakeshore.base.retry import poll_until
from lakeshore.base.text import duration, one_line
from lakeshore.cells.settings.environment import slow_digest
from lakeshore.errors import DispatchError
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.place import share_machine_id, short_id
from lakeshore.planes.ssh.login import PRINT_VARIABLES, KernelVariables, Login, undo_launcher
from lakeshore.planes.ssh.protocol import SETUP_SECONDS
from lakeshore.worker import launch, record, time_limit
from lakeshore.worker.children.spawned import within_allocation
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.record import Record

_RETRY_SECONDS: Final = 60.0
"""How often a slot is tried again if its workers keep failing to start."""
_STOP_SECONDS: Final = 30.0
_GRACE: Final = "365d"
"""A worker that is asked to make room for another finishes its job, however long that takes."""
_ALLOW_KERNELS: Final = "--allow-module=lakeshore.kernel.host.job"
"""The job of a kernel is no pickle, since its client may have another version of Python."""
_FRESH_SECONDS: Final = 1.0
_WATCH_SECONDS: Final = 3.0
"""How old the GPUs' load may be when a worker is started, and when an idle one is reconsidered."""
Demand = Mapping[tuple[str, str], Counter[str]]
"""For each namespace and queue with ready jobs, their number by the id of their environment."""
_FULL_MEMORY: Final = 0.9
_USED_MEMORY: Final = 0.1
_USED_TIME: Final = 0.2
"""A desktop stays below these two fractions."""
_SHOWN_LINES: Final = 3
# A login shell, so that `module` is defined. Some profiles reset PATH, so the earlier one is appended. The
# commands arrive on the standard input, because other users can see a process's arguments.
_SCRIPT: Final = """\
PATH=$PATH:$1
lakeshore_python=$2 lakeshore_code=$3
set --
unset PYTHONHOME PYTHONPATH
set -e
eval "$(cat)" >&2
echo
exec "$lakeshore_python" -I -S -c "$lakeshore_code"
"""


@dataclass(frozen=True, slots=True)
class _Slot:
    """A place for one worker of a queue, for the environment `id`. `device` selects its GPUs."""

    path: Path
    namespace: str
    queue: str
    id: str
    spec: WorkerSpec
    device: dict[str, str]


class _Origin(NamedTuple):
    """What a worker was started for. Its record does not say so, but its environment does."""

    namespace: str
    id: str
    gpus: frozenset[str]

    @classmethod
    def of(cls, variables: Mapping[str, str]) -> _Origin:
        assignment = Assignment.of(variables)
        return cls(
            variables.get("LAKESHORE_NAMESPACE", ""),
            variables.get(settings.CLIENT_ENVIRONMENT, ""),
            frozenset(assignment.gpus if assignment else ()),
        )


class Workers:
    """The workers of one agent or SLURM allocation.

    Parameters
    ----------
    home : Path
        The workers' LAKESHORE_HOME.
    on_exit : callable
        Called when workers may have died, to make their jobs ready before their leases expire.
    login : callable
        Returns the variables that the workers of an environment id and a queue inherit. It may
        raise `SetupFailed`.

    Attributes
    ----------
    problems : dict
        For each queue whose workers keep failing to start, the reason.
    """

    def __init__(
        self,
        layout: Layout,
        home: Path,
        on_exit: Callable[[], object],
        login: Callable[[str, str], Mapping[str, str]],
    ) -> None:
        self._layout = layout
        self._home = home
        share_machine_id(home)
        self._on_exit = on_exit
        self._login = login
        self._meter = Meter()
        self._origins: dict[int, _Origin] = {}
        self._waiting: set[str] = set()
        self._lock = Lock()
        self._is_stopped = False
        self._children: list[subprocess.Popen[bytes]] = []
        self._alive: set[int] | None = None
        self._stopping: set[int] = set()
        self.problems: dict[str, str] = {}

    def start(self, namespace: str, queue: str, id: str, spec: WorkerSpec) -> None:
        """Start a queue's workers on the least crowded GPU, unless it has some for the environment `id`."""
        with self._lock:
            running = self._running()
            slots = self._slots(namespace, queue, id, spec)
            taken = [running[slot.path] for slot in slots if slot.path in running]
            free = [slot for slot in slots if slot.path not in running]
            if free and not any(found.environment == spec.share for found in taken):
                best = self._best(free, running)
                for slot in free:
                    if slot.device == best.device:
                        self._launch(slot)

    def adjust(self, specs: Mapping[str, WorkerSpec], demand: Demand) -> None:
        """Start workers for the jobs that are ready, and stop the idle workers that are in their way."""
        with self._lock:
            running = self._running()
            self._note_exits(running)
            self._waiting = {queue for _, queue in demand}
            shares = {spec.share for spec in specs.values()}
            for found in running.values():
                if found.environment not in shares and found.current is None:
                    self._retire(found)
            problems: dict[str, str] = {}
            for (namespace, queue), waiting in demand.items():
                known = {id: specs[id] for id in waiting if id in specs}
                for id, spec in known.items():
                    slots = self._slots(namespace, queue, id, spec)
                    try:
                        self._serve(waiting[id], slots, running, {each.share for each in known.values()})
                    except SetupFailed as error:
                        problems[queue] = str(error)
                    if problem := next(filter(None, map(self._problem, slots)), None):
                        problems[queue] = problem
            self.problems = problems
            for path, found in running.items():
                with contextlib.suppress(SetupFailed):  # it is reported when a job needs a new worker
                    if self._is_idle(found) and self._should_make_way(path, specs, running):
                        self._retire(found)

    def _serve(self, count: int, slots: list[_Slot], running: dict[Path, Record], needed: set[str]) -> None:
        """Provide a worker for each of the `count` ready jobs of one environment, as far as slots allow."""
        idle = [found for slot in slots if (found := running.get(slot.path)) and found.current is None]
        usable = [found for found in idle if found.environment == slots[0].spec.share]
        holders = [found for found in usable if found.held_since is not None]
        # A worker that keeps a notebook's objects only takes other jobs if no slot is free.
        count -= len(usable) - len(holders)
        free = [slot for slot in slots if slot.path not in running]
        while free and count > 0:
            slot = self._best(free, running)
            free.remove(slot)
            count -= 1
            if (found := self._launch(slot)) is not None:
                running[slot.path] = found
        count -= len(holders)
        others = [found for found in idle if found.environment not in needed]
        others.sort(key=lambda found: found.held_since or 0.0)
        for found in others[: max(0, count)]:
            self._retire(found)

    def _slots(self, namespace: str, queue: str, id: str, spec: WorkerSpec) -> list[_Slot]:
        slots = []
        for n in range(spec.workers):
            for device in spec.devices or [{}]:
                name = short_id(namespace, queue, repr(sorted(device.items())), str(n))
                slots.append(_Slot(self._layout.local / f"{name}.lock", namespace, queue, id, spec, device))
        return slots

    def _best(self, slots: list[_Slot], running: Mapping[Path, Record]) -> _Slot:
        """Return the slot with the least crowded GPU."""
        if all(slot.device == slots[0].device for slot in slots):
            return slots[0]
        occupants = [self._occupant(found) for found in running.values()]
        return min(slots, key=lambda slot: self._crowding(slot, occupants, _FRESH_SECONDS))

    def _crowding(self, slot: _Slot, occupants: list[Occupant], max_age: float) -> Crowding:
        assignment = Assignment(slot.device)
        load = self._meter.load(assignment, self._login(slot.id, slot.queue), max_age=max_age)
        return Crowding.of(assignment.gpus, occupants, load)

    def _origin(self, found: Record) -> _Origin:
        if found.pid not in self._origins:  # an earlier agent has started it
            variables: Mapping[str, str] = {}
            with tree.UNLESS_UNREADABLE:
                variables = psutil.Process(found.pid).environ()
            self._origins[found.pid] = _Origin.of(variables)
        return self._origins[found.pid]

    def _occupant(self, found: Record) -> Occupant:
        has_job = found.current is not None or found.queue in self._waiting
        return Occupant(self._origin(found).gpus, is_using=has_job or found.holds_gpu)

    def _is_idle(self, found: Record) -> bool:
        return found.current is None and found.queue not in self._waiting and found.pid not in self._stopping

    def _should_make_way(
        self, path: Path, specs: Mapping[str, WorkerSpec], running: Mapping[Path, Record]
    ) -> bool:
        """Return whether an idle worker should exit for the sake of its GPU, or of its queue's next job."""
        found = running[path]
        origin = self._origin(found)
        others = [each for each in running.values() if each is not found]
        if found.held_since is not None:
            return found.holds_gpu and any(self._competes(each, found) for each in others)
        spec = specs.get(origin.id)
        if spec is None or len(spec.devices) < 2:
            return False
        slots = {slot.path: slot for slot in self._slots(origin.namespace, found.queue, origin.id, spec)}
        if path not in slots:
            return False
        occupants = [self._occupant(each) for each in others]
        if found.executed:  # the load may be what its own jobs have left behind
            own = Crowding.of(origin.gpus, occupants, Load())
        else:
            own = self._crowding(slots[path], occupants, _WATCH_SECONDS)
        return own.n_users > 0 and any(
            self._crowding(slot, occupants, _WATCH_SECONDS).is_clearly_below(own)
            for slot in slots.values()
            if slot.device != slots[path].device and self._is_available(running.get(slot.path))
        )

    def _is_available(self, found: Record | None) -> bool:
        """Return whether the slot with this worker, or with none, could take a job now."""
        return found is None or (self._is_idle(found) and found.held_since is None)

    def _competes(self, other: Record, holder: Record) -> bool:
        """Return whether a job of another queue runs on the GPU on which a worker keeps objects."""
        if kernel_of(other.queue) and other.started_at < (holder.held_since or 0.0):
            return False  # the objects may be those of this very kernel's cells
        theirs = self._origin(other)
        ours = self._origin(holder)
        is_same_queue = (theirs.namespace, other.queue) == (ours.namespace, holder.queue)
        return other.current is not None and not is_same_queue and not theirs.gpus.isdisjoint(ours.gpus)

    def running(self) -> list[Record]:
        """Return the records of the workers that are alive."""
        with self._lock:
            return list(self._running().values())

    def _running(self) -> dict[Path, Record]:
        self._children = [child for child in self._children if child.poll() is None]
        return running_workers(self._layout)

    def _note_exits(self, running: dict[Path, Record]) -> None:
        alive = {found.pid for found in running.values()}
        if self._alive is None or self._alive - alive:
            self._on_exit()
            record.remove_ended_kernels(self._layout.local, self._log_of)
        self._alive = alive
        self._stopping &= alive
        self._origins = {pid: origin for pid, origin in self._origins.items() if pid in alive}

    def _retire(self, found: Record) -> None:
        if found.pid not in self._stopping:  # a second signal would interrupt a job
            self._stopping.add(found.pid)
            posix.send_signal(found.pid, signal.SIGTERM)

    def _problem(self, slot: _Slot) -> str | None:
        """Return why the workers of a slot keep failing to start, or None."""
        if not launch.keeps_failing(record.read_at(slot.path), slot.spec.share):
            return None
        log = self._log_of(slot.path)
        return f"{record.last_output(log)[-1]} (see {log})"

    def _log_of(self, path: Path) -> Path:
        return self._layout.log(f"worker-{path.stem}")

    def _launch(self, slot: _Slot) -> Record | None:
        """Start a worker in a free slot, and return its record. Return None if none was started."""
        if self._is_stopped:
            return None
        python = str(self._layout.python(slot.spec.digest))
        attempt = launch.Launch(
            path=slot.path,
            log=self._log_of(slot.path),
            wanted=launch.automatic_record(slot.queue, slot.spec.share),
            daemon=launch.Daemon(python=python, allow_pickled=True, grace=_GRACE, arguments=[_ALLOW_KERNELS]),
            variables=self.variables(slot.namespace, slot.id, slot.spec, slot.device, slot.queue),
            folder=self._layout.folder("work"),
            retry_seconds=_RETRY_SECONDS,
        )
        try:
            child = attempt.start_child()
        except launch.StartsFailed:
            return None
        except OSError as error:
            with attempt.log.open("ab") as log:  # `_problem` reports its last line
                log.write(f"{error}. Connect again to repair the installation\n".encode())
            return None
        if child is None:  # a starting worker has not recorded its pid yet
            return None
        self._children.append(child)
        self._origins[child.pid] = _Origin.of(attempt.variables)
        return replace(attempt.wanted, pid=child.pid)

    def variables(
        self, namespace: str, id: str, spec: WorkerSpec, device: Mapping[str, str], queue: str = ""
    ) -> dict[str, str]:
        """Return the environment of a worker on one of `spec.devices`."""
        login = self._login(id, queue)
        prefix = self._layout.environment(spec.digest)
        own = {
            "PATH": activated(login.get("PATH", os.defpath), prefix),
            "LAKESHORE_HOME": str(self._home),
            "LAKESHORE_URL": f"unix://{self._layout.socket}",
            "LAKESHORE_NAMESPACE": namespace,
            settings.CLIENT_ENVIRONMENT: id,
            settings.ALLOCATION: self._layout.allocation or "",
            settings.SLOTS: str(spec.n_slots),
        }
        variables = {**login, **thread_limits(spec.n_slots, login), **device, **own}
        return with_assignment(within_allocation(variables))  # a durable kernel gets its worker's variables

    def interpreters(self) -> list[Path]:
        """Return the interpreters of the running workers."""
        paths: list[Path] = []
        for found in self.running():
            with tree.UNLESS_UNREADABLE:
                paths += map(Path, psutil.Process(found.pid).cmdline()[:1])
        return paths

    def drain(self) -> None:
        """Make every worker exit when its job has finished or saved a checkpoint."""
        with self._lock:
            for found in self._running().values():
                self._retire(found)

    def reach_time_limit(self, seconds: float, jobs: Collection[str]) -> None:
        """Announce a time limit to the workers of the `jobs` that had all of it, and release other jobs."""
        time_limit.write(self._home, seconds)
        for found in self.running():
            if found.current in jobs:
                posix.send_signal(found.pid, signal.Signals[time_limit.SIGNAL_NAME])
            else:
                _release(found)

    def stop(self) -> None:
        """Return the running jobs to their queues, and wait for the workers to exit."""
        with self._lock:
            self._is_stopped = True
            for found in self._running().values():
                _release(found)
            poll_until(lambda: not self._running(), time.monotonic() + _STOP_SECONDS, 0.05)
            self._note_exits(self._running())


def _release(found: Record) -> None:
    """Make a worker return its job to the queue immediately, and exit."""
    posix.send_signal(found.pid, signal.SIGTERM)
    posix.send_signal(found.pid, signal.SIGINT)  # a different signal, because two SIGTERMs may be merged


class Occupant(NamedTuple):
    """A worker's GPUs. It `is_using` them if it has a job, is about to, or keeps a notebook's objects."""

    gpus: frozenset[str]
    is_using: bool


class Crowding(NamedTuple):
    """How crowded a GPU is. A smaller value is better, and the earlier fields matter more."""

    is_full: bool
    n_users: int
    memory_tenths: int
    n_idle_workers: int

    @classmethod
    def of(cls, gpus: Collection[str], occupants: Iterable[Occupant], load: Load) -> Crowding:
        """Return the crowding of a GPU, or of a group of GPUs."""
        here = [each for each in occupants if not each.gpus.isdisjoint(gpus)]
        n_using = sum(each.is_using for each in here)
        is_loaded = load.memory >= _USED_MEMORY or load.time >= _USED_TIME  # by them, or by somebody else
        return cls(
            is_full=load.memory >= _FULL_MEMORY,
            n_users=max(n_using, int(is_loaded)),
            memory_tenths=int(load.memory * 10),
            n_idle_workers=len(here) - n_using,
        )

    def is_clearly_below(self, other: Crowding) -> bool:
        """Return whether the difference is worth the start of another worker."""
        return (self.is_full, self.n_users) < (other.is_full, other.n_users)


class Meter:
    """Measures the load of the GPUs, without running nvidia-smi for each question."""

    def __init__(self) -> None:
        self._loads: Loads | None = None
        self._measured_at = -math.inf

    def load(self, assignment: Assignment, environment: Mapping[str, str], *, max_age: float) -> Load:
        """Return the load of some GPUs at most `max_age` seconds ago. nvidia-smi gets `environment`."""
        if self._loads is None or time.monotonic() > self._measured_at + max_age:
            self._loads = Loads(environment)
            self._measured_at = time.monotonic()
        return self._loads.of(assignment.gpus, assignment.variables)


# The environment variables that workers start with: those of the latest login, changed by ``--setup``. They
# may contain credentials, so they are only kept in memory. A new agent has those of the login that started
# it, and runs the setup commands again.


class SetupFailed(DispatchError):
    """The commands of ``--setup`` have failed."""


class _Failure(NamedTuple):
    text: str
    retry_at: float


class Logins:
    """The latest login environment, and the results of the setup commands in it."""

    def __init__(self, variables: Mapping[str, str] = os.environ) -> None:
        self._variables: Mapping[str, str] = dict(variables)
        self._results: dict[str, Mapping[str, str] | _Failure] = {}

    def take(self, login: Login | None, setup: str) -> str:
        """Use a new login if there is one, and run `setup` in it. Return a digest of the resulting variables.

        Raises
        ------
        SetupFailed
            If the commands fail.
        """
        if login is not None:
            self._variables = {
                name: value for name, value in login.variables.items() if not name.startswith("SSH_")
            }
        self._results = {}
        variables = self.variables(setup)
        if login is None:  # the client runs on this machine, and its own variables are no login
            return ""
        return slow_digest("login", json.dumps(login.lasting(variables), sort_keys=True)).hex()

    def variables(self, setup: str = "") -> Mapping[str, str]:
        """Return the environment after the commands `setup`. Raise `SetupFailed` if they fail."""
        if not setup:
            return self._variables
        results = self._results  # `take` may replace it while the commands run
        result = results.get(setup)
        if result is None or (isinstance(result, _Failure) and time.monotonic() > result.retry_at):
            result = results[setup] = _run(setup, self._variables)
        if isinstance(result, _Failure):
            raise SetupFailed(f"the commands of --setup {result.text}. Correct them, and connect again")
        return result


class KernelLogins:
    """Holds the `KernelVariables` of each kernel, so that its next allocation needs no laptop."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        self._logins: dict[str, Logins | None] = {}

    def exchange(self, kernel: str, text: str | None) -> str:
        """Replace a kernel's variables unless `text` is None, and return them. Empty text means none."""
        if text is not None and text != self._texts.get(kernel):
            login = KernelVariables.read(text or "{}").login
            self._logins[kernel] = Logins(login) if login else None
            self._texts[kernel] = text
        return self._texts.get(kernel, "")

    def of(self, queue: str) -> Logins | None:
        """Return the login of a queue, if it belongs to a kernel whose Jupyter runs here."""
        kernel = kernel_of(queue)
        return None if kernel is None else self._logins.get(kernel.id)


def _run(setup: str, variables: Mapping[str, str]) -> Mapping[str, str] | _Failure:
    """Run shell commands, and return the environment that they leave behind."""
    path = variables.get("PATH", os.defpath)
    # Files instead of pipes, which a program that the commands start in the background would keep open.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            status = subprocess.run(  # noqa: S603 - the user's own commands
                ["/bin/bash", "-lc", _SCRIPT, "bash", path, f"{sys.prefix}/bin/python", PRINT_VARIABLES],
                input=os.fsencode(setup),
                stdout=output,
                stderr=errors,
                cwd=Path.home(),
                env=variables,
                timeout=SETUP_SECONDS,
                check=False,
            ).returncode
        except subprocess.TimeoutExpired:
            return _failure(f"did not finish within {duration(SETUP_SECONDS)}")
        output.seek(0)
        errors.seek(0)
        if status:
            lines = errors.read().decode("utf-8", "replace").strip().splitlines()[-_SHOWN_LINES:]
            shown = one_line(" / ".join(lines), 600).removesuffix(".")
            return _failure(f"failed with status {status}: {shown or 'no output'}")
        try:
            result: dict[str, str] = json.loads(output.read().splitlines()[-1])
        except (ValueError, IndexError):
            return _failure("ended the shell, with `exit` or `exec`")
        undo_launcher(result)
        return result


def _failure(text: str) -> _Failure:
    return _Failure(text, time.monotonic() + _RETRY_SECONDS)
