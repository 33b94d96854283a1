"""`Status`: what one slot knows about the GPUs of its pool, and reports in its inventory."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from lakeshore.base.gpu_reports import Condition, GpuReport
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.pool import Pool
from lakeshore.errors import DispatchError
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.operations.gpus import NOTES
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.states import State
from lakeshore.worker.exclusive.gauge import Gauge
from lakeshore.worker.exclusive.locks import Locks

_PLANE_SECONDS: Final = 3.0
_ANNOUNCE_SECONDS: Final = 5.0

_log = logging.getLogger("lakeshore.worker")


class Status:
    """The faults of a pool's GPUs, and the slot's reports about them.

    Attributes
    ----------
    plane : BasePlane
        The worker's plane with a short timeout, because other workers may be waiting for this one.
    stuck : set of str
        The ids of the GPUs whose memory an earlier job has not freed in time.
    parents : set of str
        The ids of the running jobs that may be waiting for a queued job, and so may not free their GPUs.
    """

    def __init__(self, plane: Plane, queue: str, worker_id: str, pool: Pool) -> None:
        own = capabilities(plane)
        self.plane = own if own.remote is None else capabilities(own.remote.with_timeout(_PLANE_SECONDS))
        self.queue = queue
        self.pool = pool
        self.gauge = Gauge(pool.gpus)
        self.stuck: set[str] = set()
        self.parents: set[str] = set()
        self._worker_id = worker_id
        self._reported: Inventory | None = None
        self._announce_at = -math.inf
        self._logged: Mapping[str, Condition] = {}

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
            rows = filter(None, map(self.plane.get, self.parents))
            self.parents = {row["id"] for row in rows if row["state"] == State.RUNNING}
        self._log_changes()

    def _log_changes(self) -> None:
        faults = self.faults
        for gpu in self.pool.own:
            fault = faults.get(gpu.id)
            if fault is None and gpu.id in self._logged:
                _log.info("GPU %s is free again", gpu.number)
            elif fault is not None and fault != self._logged.get(gpu.id):
                _log.warning("GPU %s is %s, so this worker waits", gpu.number, NOTES[fault])
        self._logged = faults

    def report(self, gpus: Iterable[Gpu], conditions: Mapping[str, Condition]) -> None:
        """Tell the plane about these GPUs. This also keeps a worker present that does not claim jobs."""
        usual = Condition.UNMEASURED if self.gauge.is_silent else Condition.OWN
        reports = [
            GpuReport(gpu.id, gpu.number, gpu.product, conditions.get(gpu.id, usual).value) for gpu in gpus
        ]
        inventory = replace(
            current_inventory(),
            gpus=tuple(gpu.number for gpu in self.pool.gpus),
            gpu_reports=tuple(reports),
            n_unavailable_gpus=self.n_unavailable,
        )
        is_due = time.monotonic() >= self._announce_at
        if inventory == self._reported and not is_due:
            return
        self._reported = inventory
        self.plane.describe_worker(self._worker_id, inventory)
        try:
            self.plane.announce_worker(self.queue, self._worker_id)
        except DispatchError as exc:  # an outage or an older control plane must not delay jobs
            _log.debug("could not report the state of the GPUs: %s", exc)
        self._announce_at = time.monotonic() + _ANNOUNCE_SECONDS
