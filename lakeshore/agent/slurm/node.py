"""The process of one allocation: run workers until the queue is idle or the time limit is near.

The workers use a local socket, as on a lab machine, which a `Bridge` connects to the agent. If the agent is
known to be gone, this process starts one on its own node.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.agent import control, ownership
from lakeshore.agent.bridge import Bridge
from lakeshore.agent.environments import WorkerSpec
from lakeshore.agent.layout import Layout
from lakeshore.agent.slurm.commands import LAST_CALL, LIMIT_IS_NEAR, own_allocation
from lakeshore.agent.slurm.messages import REPORT, Orders, Report
from lakeshore.agent.workers import Workers
from lakeshore.base import gpus
from lakeshore.base.locks import Lock
from lakeshore.base.text import duration
from lakeshore.errors import DispatchError, LakeshoreError
from lakeshore.job_files import kept
from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.store_names import store_of
from lakeshore.planes.workers import id_prefix
from lakeshore.worker.loop import expire_leases_of

_STEP_SECONDS: Final = 0.2
_REPORT_SECONDS: Final = 1.0
_OUTAGE_SECONDS: Final = 5.0
"""How long a request is retried before this node tries to start an agent. A new login node goes first."""
_LONGEST_PAUSE: Final = 60.0
_START_SECONDS: Final = 600.0
"""An allocation fails if jobs are ready for this long, and none of its workers starts one."""
_TERM_SECONDS: Final = 15.0
"""The time that jobs get after a SIGTERM. By default, SLURM kills them after 30 s (KillWait)."""
_KERNEL_IDLE_SECONDS: Final = 2.0
"""The job of a kernel has already waited for ``--idle`` when it ends."""
_WHOLE: Final = 0.75
"""A job that has run for this fraction of an allocation's usable time would not finish in another one."""
_GIVEN_GPUS: Final = ("SLURM_JOB_GPUS", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")

_log = logging.getLogger("lakeshore.agent")
_TICK_SECONDS: Final = 0.5
_GAP_SECONDS: Final = 3.0
"""If the clock was not read for this long, the process was stopped. SIGSTOP cannot be handled."""


class Margins(NamedTuple):
    """The seconds before the time limit at which the workers drain, and at which their jobs are stopped."""

    drain: float
    stop: float

    @classmethod
    def of(cls, limit: float) -> Margins:
        """Derive the margins from a time limit in seconds."""
        drain = min(600.0, max(20.0, limit / 10))
        return cls(drain, min(60.0, drain / 3))


def run(layout: Layout, namespace: str, queue: str, request: str) -> int:
    """Serve a queue in the allocation of this process, and return the exit code."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(message)s")
    logging.getLogger("httpx").setLevel(logging.WARNING)
    logging.raiseExceptions = False  # a full disk must not stop the jobs
    layout = replace(layout, allocation=os.environ["SLURM_JOB_ID"])
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, layout.local, ignore_errors=True)
        scratch = tempfile.TemporaryDirectory(
            prefix="lakeshore-", dir=os.environ.get("SLURM_TMPDIR"), ignore_cleanup_errors=True
        )
        worker_home = Path(stack.enter_context(scratch))  # a cache that many nodes share would be slow
        _start_bridge(layout)
        plane = HttpDispatch(
            f"unix://{layout.socket}", token="", namespace=namespace, timeout=_OUTAGE_SECONDS
        )
        stack.callback(plane.close)
        # They may be beside the projects, where nothing would find them without this directory.
        stack.callback(kept.free, store_of(plane), lambda _: True, home=worker_home)
        error = _Node(layout, plane, worker_home, queue, request).run()
    if error is not None:
        sys.stderr.write(f"lakeshore: {error}\n")
    return int(error is not None)


def _start_bridge(layout: Layout) -> None:
    layout.socket.unlink(missing_ok=True)
    listener = socket.create_server(str(layout.socket), family=socket.AF_UNIX, backlog=socket.SOMAXCONN)
    threading.Thread(target=asyncio.run, args=(Bridge(layout).serve(listener),), daemon=True).start()


class _Node:
    """One thread manages the workers, and another talks to the agent, so that no outage delays a stop."""

    def __init__(
        self, layout: Layout, plane: HttpDispatch, worker_home: Path, queue: str, request: str
    ) -> None:
        assert layout.allocation is not None
        self._layout = layout
        self._plane = plane
        self._workers = Workers(layout, worker_home, lambda: expire_leases_of(plane, queue), self._login)
        self._report = Report(layout.allocation, queue, request, 0, 0, has_worked=False, is_draining=False)
        self._orders: Orders | None = None
        self._devices: dict[int, list[dict[str, str]]] = {}
        self._clock = Clock()  # for all times except `_killed_at`, which a signal handler sets
        self._began_at = self._needed_at = self._served_at = self._clock.now()
        self._drain_at = self._stop_at = self._killed_at = math.inf
        self._limit = math.inf
        self._is_starting = True
        self._is_at_limit = self._has_warned = False
        self._started: dict[str, float] = {}
        self._n_executed, self._is_asked_to_drain = 0, False
        self._error: str | None = None
        self._done = threading.Event()

    def run(self) -> str | None:
        """Run until the allocation should end. Return why it has failed, or None."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_termination)
        for number in (signal.SIGUSR1, signal.SIGUSR2):  # from sbatch's --signal
            signal.signal(number, lambda *_: setattr(self, "_is_asked_to_drain", True))
        _log.info("serving queue %r on %s", self._report.queue, socket.gethostname())
        reporter = threading.Thread(target=self._stay_in_contact, daemon=True)
        reporter.start()
        try:
            while self._step():
                time.sleep(_STEP_SECONDS)
        except (ValueError, OSError, LakeshoreError) as error:
            self._error = str(error)
        finally:
            self._done.set()
            self._workers.stop()
        if self._orders is not None:
            reporter.join(2 * _OUTAGE_SECONDS)
            self._sign_off()
        return self._error

    def _login(self, id: str, queue: str) -> dict[str, str]:
        """Return what workers inherit. They keep a notebook's objects for as long as the allocation waits."""
        assert self._orders is not None
        logs = str(self._layout.folder("logs"))
        return {settings.HOLD: f"{self._orders.idle}s", **os.environ, settings.ALLOCATION_LOGS: logs}

    def _on_termination(self, *_: object) -> None:
        self._killed_at = min(self._killed_at, time.monotonic() + _TERM_SECONDS)

    def _step(self) -> bool:
        """Start and stop workers. Return False if the allocation should end."""
        now, orders, running = self._clock.now(), self._orders, self._workers.running()
        if orders is None:
            return self._error is None and self._killed_at == math.inf
        busy = [found.current for found in running if found.current is not None]
        self._started = {id: self._started.get(id, now) for id in busy}
        n_executed = sum(found.executed for found in running)
        is_serving, self._n_executed = bool(busy) or n_executed > self._n_executed, n_executed
        if is_serving or not orders.waiting:
            self._served_at = now
        if is_serving or orders.waiting:
            self._needed_at = now
        if self._is_starting:  # every allocation needs this time, so a job would not gain it in another one
            self._began_at = now
            self._is_starting = bool(orders.waiting) and not is_serving
        self._report = replace(
            self._report,
            n_busy=len(busy),
            has_worked=self._report.has_worked or is_serving,
            workers=[id_prefix(found.pid) for found in running],
        )

        if orders.action == "stop" or time.monotonic() >= self._killed_at:
            _log.info("stopping, because the allocation was cancelled")
            return False
        if not self._report.is_draining and (reason := self._reason_to_drain(orders, now)):
            _log.info("taking no more jobs, because %s", reason)
            if self._killed_at == math.inf:  # SLURM signals every process, and a second signal stops a job
                self._workers.drain()
            self._report = replace(self._report, is_draining=True)
        if now >= self._stop_at - Margins.of(self._limit).stop and not self._has_warned:
            _log.info(LAST_CALL)
            self._has_warned = True
        if now >= self._stop_at and not self._is_at_limit:
            self._reach_limit(now)
        if self._report.is_draining:
            self._workers.adjust({}, {})
            return bool(running)
        self._provide_workers(orders, now)
        return True

    def _reason_to_drain(self, orders: Orders, now: float) -> str | None:
        if self._killed_at < math.inf or self._is_asked_to_drain:
            return "a signal has arrived"
        if now >= self._drain_at:
            return LIMIT_IS_NEAR
        if orders.action == "drain":
            return "the queue's SLURM options or the login environment have changed"
        idle = _KERNEL_IDLE_SECONDS if kernel_of(self._report.queue) else orders.idle
        if now > self._needed_at + idle:
            return f"the allocation has been idle for {duration(idle)}"
        return None

    def _provide_workers(self, orders: Orders, now: float) -> None:
        """Start workers for the ready jobs. Raise `DispatchError` if they do not work."""
        queue = self._report.queue
        waiting = {**orders.guests, queue: orders.waiting}
        specs = dict(orders.specs)
        for name, ready in waiting.items():
            for id in ready.keys() & specs.keys():
                specs[id] = self._on_this_node(specs[id], takes_all=kernel_of(name) is not None)
        demand = {(self._plane.namespace, name): Counter(ready) for name, ready in waiting.items()}
        self._workers.adjust(specs, demand)
        if counts := [specs[id].n_slots for id in orders.waiting if id in specs]:
            self._report = replace(self._report, n_slots=max(counts))
        if problem := self._workers.problems.get(queue):
            raise DispatchError(f"the workers in this allocation cannot start: {problem}")
        if now > self._served_at + _START_SECONDS:
            raise DispatchError(
                f"the workers in this allocation did not start any job within {duration(_START_SECONDS)}. "
                f"Their logs are in {self._layout.folder('logs')}"
            )

    @functools.cached_property
    def _n_gpus(self) -> int:
        return len(gpus.visible_gpus()) if any(name in os.environ for name in _GIVEN_GPUS) else 0

    def _on_this_node(self, spec: WorkerSpec, *, takes_all: bool) -> WorkerSpec:
        """Give the workers the GPUs of this allocation. The node may have others, which it must not use."""
        if takes_all:
            spec = replace(spec, workers=1, gpus_per_worker=max(1, self._n_gpus))
        if (size := spec.gpus_per_worker) not in self._devices:
            self._devices[size] = gpus.gpu_environments("all", size) if self._n_gpus or size > 1 else []
        return replace(spec, devices=self._devices[size])

    def _reach_limit(self, now: float) -> None:
        """Stop all jobs. Those that have had the whole allocation fail, unless they have saved progress."""
        _log.info("stopping, because the time limit is reached")
        self._is_at_limit = True
        whole = _WHOLE * (now - self._began_at)
        jobs = {id for id, started_at in self._started.items() if now - started_at >= whole}
        self._workers.reach_time_limit(self._limit, jobs)

    def _stay_in_contact(self) -> None:
        pause = 0.0
        while not self._done.wait(pause):
            try:
                self._take(self._send(self._report))
                pause = _REPORT_SECONDS
            except DispatchError:
                pause = self._recover(pause)

    def _send(self, report: Report) -> Orders:
        return Orders.read(self._plane._request("report", REPORT, asdict(report)).body)

    def _take(self, orders: Orders) -> None:
        if orders.limit is not None and orders.seconds_left is not None:
            ends_at = self._clock.now() + orders.seconds_left
            margins = Margins.of(orders.limit)
            self._limit = orders.limit
            self._drain_at = ends_at - margins.drain
            self._stop_at = ends_at - margins.stop
        if self._orders is None:
            self._needed_at = self._served_at = self._clock.now()
        self._orders = orders

    def _recover(self, pause: float) -> float:
        """Start an agent if the last one is known to be gone, and return the pause before the next report."""
        if self._orders is not None:
            if self._orders.action == "stop":
                return _LONGEST_PAUSE
            self._orders = replace(self._orders, waiting={}, guests={})  # so that an idle allocation ends
        try:
            owner = control.start(replace(self._layout, allocation=None))
        except (LakeshoreError, OSError) as error:
            if self._orders is None:
                self._error = str(error)
            else:
                _log.warning("%s", error)
            return min(_LONGEST_PAUSE, 2 * max(_REPORT_SECONDS, pause))
        _log.info("the agent runs on %s", owner.host)
        return _REPORT_SECONDS

    def _sign_off(self) -> None:
        """Send the last report, so that the agent requests a successor. Then stop an agent on this node."""
        with contextlib.suppress(DispatchError):
            self._send(replace(self._report, is_draining=True, is_done=True, error=self._error))
        layout = replace(self._layout, allocation=None)
        owner = ownership.current(layout)
        if owner is not None and owner.allocation is not None and owner.allocation == own_allocation():
            control.stop(layout, workers=False)


class Clock:
    """The seconds for which this process has been allowed to run."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._seconds = 0.0
        self._read_at = time.monotonic()
        threading.Thread(target=self._tick, name="lakeshore-clock", daemon=True).start()

    def now(self) -> float:
        """Return the clock's time."""
        with self._lock:
            before = self._read_at
            self._read_at = time.monotonic()
            if self._read_at - before < _GAP_SECONDS:
                self._seconds += self._read_at - before
            return self._seconds

    def _tick(self) -> None:
        while True:
            time.sleep(_TICK_SECONDS)
            self.now()
