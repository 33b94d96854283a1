"""`Status`: what one slot knows about the GPUs of its pool, and reports in its inventory."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from lakeshore.base.gpu_reports import Condition, GpuReport
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.pool import Pool
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.operations.gpus import NOTES, gpu_states
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import absence
from lakeshore.states import State
from lakeshore.worker.exclusive.gauge import Gauge
from lakeshore.worker.exclusive.locks import Locks

_PLANE_SECONDS: Final = 3.0
_ANNOUNCE_SECONDS: Final = 5.0
_MOST_LISTED: Final = 500

_log = logging.getLogger("lakeshore.worker")


class Status:
    """The faults of a pool's GPUs, and the slot's reports about them.

    Attributes
    ----------
    plane : BasePlane
        The worker's plane with a short timeout, because other workers may be waiting for this one.
    stuck : set of str
        The ids of the GPUs whose memory an earlier job has not freed in time.
    parents : dict
        By the number of a GPU, the id of its job, if that job may be waiting for a child that needs a GPU.
    """

    def __init__(self, plane: Plane, queue: str, worker_id: str, pool: Pool) -> None:
        own = capabilities(plane)
        self.plane = own if own.remote is None else capabilities(own.remote.with_timeout(_PLANE_SECONDS))
        self.queue = queue
        self.pool = pool
        self.gauge = Gauge(pool.gpus)
        self.stuck: set[str] = set()
        self.parents: dict[str, str] = {}
        self._worker_id = worker_id
        self._reported: Inventory | None = None
        self._logged: Mapping[str, Condition] = {}
        self._logged_used: set[str] = set()
        self._sending = Lock()  # so that no report overtakes a later one
        self._closed = threading.Event()
        threading.Thread(target=self._repeat, name="lakeshore-presence", daemon=True).start()

    @property
    def faults(self) -> dict[str, Condition]:
        """The condition of each GPU that no job should get, by id."""
        return dict.fromkeys(self.stuck, Condition.STUCK) | self.gauge.faults

    @property
    def n_unavailable(self) -> int:
        """The number of the pool's GPUs that waiting would not free."""
        return len(self.faults) + len(self.parents)

    def refresh(self) -> None:
        """Look for new faults, and forget those that are over."""
        self.gauge.refresh()
        self.stuck = set(filter(Locks("memory").is_taken, self.stuck))
        with contextlib.suppress(DispatchError):
            rows = filter(None, map(self.plane.get, self.parents.values()))
            running = {row["id"] for row in rows if row["state"] == State.RUNNING}
            self.parents = {number: job for number, job in self.parents.items() if job in running}
        self._log_changes()

    def abandoned_jobs(self) -> list[str]:
        """Return the ids of the queue's running jobs whose workers have died or do not respond."""
        rows = self.plane.invocations(self.queue, state=State.RUNNING)
        return [row["id"] for row in rows if absence(row, time.time())]

    def find_parents(self, waiting: str) -> None:
        """Find the jobs that would never finish if they wait for a child that the job `waiting` holds up."""
        places = {(socket.gethostname(), gpu.number) for gpu in self.pool.gpus}
        with contextlib.suppress(DispatchError):
            gpus = [gpu for gpu in gpu_states(self.plane) if (gpu.host, gpu.index) in places]
            rows = [self.plane.get(waiting)]
            for queue in {queue for gpu in gpus for queue in gpu.queues}:
                rows += self.plane.invocations(queue, state=State.QUEUED, limit=_MOST_LISTED)
            parents = {row["parent"] for row in rows if row is not None}
            self.parents |= {gpu.index: job for gpu in gpus for job in gpu.jobs if job in parents}

    def _log_changes(self) -> None:
        faults, used = self.faults, self.gauge.used
        for gpu in self.pool.own:
            fault = faults.get(gpu.id)
            if fault is None and gpu.id in self._logged:
                _log.info("GPU %s is free again", gpu.number)
            elif fault is not None and fault != self._logged.get(gpu.id):
                _log.warning("GPU %s is %s, so this worker waits", gpu.number, NOTES[fault])
            elif fault is None and gpu.id in used - self._logged_used:
                _log.info("another program uses GPU %s, so idle GPUs get jobs first", gpu.number)
        self._logged = faults
        self._logged_used = used

    def report(self, gpus: Iterable[Gpu], conditions: Mapping[str, Condition]) -> None:
        """Tell the plane about these GPUs, if anything has changed."""
        usual = Condition.UNMEASURED if self.gauge.is_silent else Condition.OWN
        reports = [
            GpuReport(gpu.id, gpu.number, gpu.product, conditions.get(gpu.id, usual).value) for gpu in gpus
        ]
        inventory = replace(
            current_inventory(),
            gpus=tuple(gpu.number for gpu in self.pool.gpus),
            gpu_reports=tuple(reports),
            n_unavailable_gpus=self.n_unavailable,
            is_exclusive=True,
        )
        if inventory != self._reported:
            self._reported = inventory
            self._announce()

    def close(self) -> None:
        """Stop reporting."""
        self._closed.set()

    def _repeat(self) -> None:
        """Keep a worker present that does not claim, and make up for a report that an outage has lost."""
        while not self._closed.wait(_ANNOUNCE_SECONDS):
            self._announce()

    def _announce(self) -> None:
        with self._sending:
            self.plane.describe_worker(self._worker_id, self._reported)
            try:
                self.plane.announce_worker(self.queue, self._worker_id)
            except DispatchError as exc:  # an outage or a legacy control plane must not stop jobs
                _log.debug("could not report the state of the GPUs: %s", exc)
