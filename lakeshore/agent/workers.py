"""Start a worker for each GPU while jobs are waiting.

Each queue has a slot for each GPU, or one slot on a host without GPUs. A slot is a `lakeshore.worker.record`
file, so a new agent finds the workers of an earlier one. A worker exits by itself when it is idle.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import psutil

from lakeshore import settings
from lakeshore.agent.control import running_workers
from lakeshore.agent.environments import WorkerSpec
from lakeshore.agent.layout import Layout
from lakeshore.locks import Lock
from lakeshore.planes.place import short_id
from lakeshore.worker import launch, record
from lakeshore.worker.cores import thread_limits
from lakeshore.worker.record import Record

_RETRY_SECONDS: Final = 60.0
"""How often a slot is tried again if its workers keep failing to start."""
_STOP_SECONDS: Final = 30.0
_GRACE: Final = "365d"
"""A worker that is asked to make room for another finishes its job, however long that takes."""

Demand = Mapping[tuple[str, str], Counter[str]]
"""For each namespace and queue with ready jobs, their number by the id of their environment."""


@dataclass(frozen=True, slots=True)
class _Slot:
    """A place for one worker of a queue, for the environment `id`. `variables` select its GPU."""

    path: Path
    namespace: str
    queue: str
    id: str
    spec: WorkerSpec
    variables: dict[str, str]


class Workers:
    """The workers of one agent or SLURM allocation.

    Parameters
    ----------
    home : Path
        The workers' LAKESHORE_HOME.
    on_exit : callable
        Called when workers may have died, to make their jobs ready before their leases expire.

    Attributes
    ----------
    problems : dict
        For each queue whose workers keep failing to start, the reason.
    """

    def __init__(self, layout: Layout, home: Path, on_exit: Callable[[], object]) -> None:
        self._layout = layout
        self._home = home
        self._on_exit = on_exit
        self._lock = Lock()
        self._is_stopped = False
        self._children: list[subprocess.Popen[bytes]] = []
        self._alive: set[int] | None = None
        self._stopping: set[int] = set()
        self.problems: dict[str, str] = {}

    def start(self, namespace: str, queue: str, id: str, spec: WorkerSpec) -> None:
        """Fill the free slots of a queue with workers for the environment `id`."""
        with self._lock:
            running = self._running()
            for slot in self._slots(namespace, queue, id, spec):
                if slot.path not in running:
                    self._launch(slot)

    def adjust(self, specs: Mapping[str, WorkerSpec], demand: Demand) -> None:
        """Start workers for the jobs that are ready, and stop the idle workers that are in their way."""
        with self._lock:
            running = self._running()
            self._note_exits(running)
            shares = {spec.share for spec in specs.values()}
            for found in running.values():
                if found.environment not in shares and found.current is None:
                    self._retire(found)
            problems: dict[str, str] = {}
            for (namespace, queue), waiting in demand.items():
                known = {id: specs[id] for id in waiting if id in specs}
                for id, spec in known.items():
                    slots = list(self._slots(namespace, queue, id, spec))
                    self._serve(waiting[id], slots, running, {each.share for each in known.values()})
                    if problem := next(filter(None, map(self._problem, slots)), None):
                        problems[queue] = problem
            self.problems = problems

    def _serve(self, count: int, slots: list[_Slot], running: dict[Path, Record], needed: set[str]) -> None:
        """Provide a worker for each of the `count` ready jobs of one environment, as far as slots allow."""
        idle = [found for slot in slots if (found := running.get(slot.path)) and found.current is None]
        count -= sum(found.environment == slots[0].spec.share for found in idle)
        free = [slot for slot in slots if slot.path not in running]
        for slot in free[: max(0, count)]:
            if (found := self._launch(slot)) is not None:
                running[slot.path] = found
        for found in [each for each in idle if each.environment not in needed][: max(0, count - len(free))]:
            self._retire(found)

    def _slots(self, namespace: str, queue: str, id: str, spec: WorkerSpec) -> Iterator[_Slot]:
        limits = thread_limits(spec.n_slots)
        for n in range(spec.workers):
            for device in spec.devices or [{}]:
                name = short_id(namespace, queue, repr(sorted(device.items())), str(n))
                yield _Slot(self._layout.local / f"{name}.lock", namespace, queue, id, spec, limits | device)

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
        self._alive = alive
        self._stopping &= alive

    def _retire(self, found: Record) -> None:
        if found.pid not in self._stopping:  # a second signal would interrupt a job
            self._stopping.add(found.pid)
            _signal(found, signal.SIGTERM)

    def _problem(self, slot: _Slot) -> str | None:
        """Return why the workers of a slot keep failing to start, or None."""
        if not launch.keeps_failing(record.read_at(slot.path), slot.spec.share):
            return None
        log = self._log_of(slot)
        return f"{record.last_output(log)[-1]} (see {log})"

    def _log_of(self, slot: _Slot) -> Path:
        return self._layout.log(f"worker-{slot.path.stem}")

    def _launch(self, slot: _Slot) -> Record | None:
        """Start a worker in a free slot, and return its record. Return None if none was started."""
        if self._is_stopped:
            return None
        python = str(self._layout.python(slot.spec.digest))
        attempt = launch.Launch(
            path=slot.path,
            log=self._log_of(slot),
            wanted=launch.automatic_record(slot.queue, slot.spec.share),
            daemon=launch.Daemon(python=python, allow_pickled=True, grace=_GRACE),
            variables=self._variables(slot),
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
        return replace(attempt.wanted, pid=child.pid)

    def _variables(self, slot: _Slot) -> dict[str, str]:
        prefix = self._layout.environment(slot.spec.digest)
        existing = [(prefix / "path").read_text()] if (prefix / "path").exists() else []
        own = {
            "PATH": os.pathsep.join([str(prefix / "bin"), *existing, os.environ.get("PATH", os.defpath)]),
            "LAKESHORE_HOME": str(self._home),
            "LAKESHORE_URL": f"unix://{self._layout.socket}",
            "LAKESHORE_NAMESPACE": slot.namespace,
            settings.CLIENT_ENVIRONMENT: slot.id,
            settings.ALLOCATION: self._layout.allocation or "",
        }
        return {**os.environ, **slot.variables, **own}

    def interpreters(self) -> list[Path]:
        """Return the interpreters of the running workers."""
        paths = []
        for found in self.running():
            with contextlib.suppress(psutil.Error, IndexError):  # it has just exited
                paths.append(Path(psutil.Process(found.pid).cmdline()[0]))
        return paths

    def drain(self) -> None:
        """Make every worker exit when its job has finished or saved a checkpoint."""
        with self._lock:
            for found in self._running().values():
                self._retire(found)

    def kill(self, jobs: Collection[str]) -> None:
        """Kill the workers that are running these jobs."""
        for found in self.running():
            if found.current in jobs:
                _signal(found, signal.SIGKILL)

    def stop(self) -> None:
        """Return the running jobs to their queues, and wait for the workers to exit."""
        with self._lock:
            self._is_stopped = True
            for found in self._running().values():
                _signal(found, signal.SIGTERM)
                _signal(found, signal.SIGINT)  # a different signal, because two SIGTERMs may be merged
            deadline = time.monotonic() + _STOP_SECONDS
            while self._running() and time.monotonic() < deadline:
                time.sleep(0.05)
            self._note_exits(self._running())


def _signal(found: Record, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(found.pid, number)
