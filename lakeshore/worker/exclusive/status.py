"""`Status`: what one slot knows about the GPUs of its pool, and reports in its inventory."""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import socket
import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, Literal

from lakeshore.base.gpu_reports import Condition, GpuReport
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.load import Reading, survey
from lakeshore.base.gpus.pool import Pool
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.operations.gpus import NOTES, gpu_states
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import absence
from lakeshore.states import State

_PLANE_SECONDS: Final = 3.0
_ANNOUNCE_SECONDS: Final = 5.0
_MOST_LISTED: Final = 500
_log = logging.getLogger("lakeshore.worker")
FULL_MEMORY: Final = 0.5
"""The fraction of its memory from which a GPU is full. A desktop or an idle CUDA context uses far less."""
_USED_MEMORY: Final = 0.1
"""The fraction from which a GPU is in use although no process is listed, as in a container."""
ANSWER_SECONDS = 10.0
"""How long a worker waits for nvidia-smi. With a failed driver, that program may not even be killable."""
_HEALTHY_SECONDS: Final = 5.0
_FAULTY_SECONDS: Final = 2.0
Kind = Literal["turn", "wanted", "job", "memory", "claim"]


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


class Gauge:
    """Measures whole NVIDIA GPUs. While nvidia-smi does not answer, its last answer applies.

    Attributes
    ----------
    faults : dict
        The condition of each GPU that no job should get, by id.
    used, idle : set of str
        The ids of the machine's working GPUs that another program uses, and of those that none uses.
    is_silent : bool
        Whether the last measurement has failed.
    """

    def __init__(self, gpus: Sequence[Gpu]) -> None:
        self._ids = [gpu.id for gpu in gpus if gpu.id.startswith("GPU-")]
        self._numbers = [gpu.number for gpu in gpus if gpu.id in self._ids]
        self.faults: dict[str, Condition] = {}
        self.used: set[str] = set()
        self.idle: set[str] = set()
        self.is_silent = False
        self._due_at = -math.inf
        self._thread = threading.Thread()

    def refresh(self) -> None:
        """Measure the GPUs if the last measurement is old."""
        if time.monotonic() >= self._due_at:
            self.measure()

    def measure(self, cleared: Collection[str] = ()) -> None:
        """Measure the GPUs without a job. The caller has locked the `cleared` ones, but not yet used them."""
        if not self._ids or self._thread.is_alive():
            return
        self._thread = threading.Thread(
            target=self._read, args=[cleared], name="lakeshore-gauge", daemon=True
        )
        self._thread.start()
        self._thread.join(_FAULTY_SECONDS if self.is_silent else ANSWER_SECONDS)
        if self._thread.is_alive():
            self._note_silence()
        self._due_at = time.monotonic() + (_FAULTY_SECONDS if self.faults else _HEALTHY_SECONDS)

    def _read(self, cleared: Collection[str]) -> None:
        is_in_use = Locks("memory").is_taken
        began = time.monotonic()
        ours = set(filter(is_in_use, {*self._ids, *self.used, *self.idle}))
        readings = survey(os.environ, self._numbers)
        if readings is None:
            self._note_silence()
            return
        working = {reading.uuid for reading in readings}
        ours.update(filter(is_in_use, working))
        if time.monotonic() < began + ANSWER_SECONDS:  # otherwise the caller has started its job
            ours.difference_update(cleared)
        others = [reading for reading in readings if reading.uuid not in ours]
        full = {reading.uuid for reading in others if (reading.memory or 0.0) >= FULL_MEMORY}
        faults = {id: Condition.LOST for id in self._ids if id not in working}
        self.faults = faults | {id: Condition.FULL for id in self._ids if id in full}
        # A job hides the other programs on its GPU, so the last finding applies until it has left.
        self.used = {reading.uuid for reading in others if _is_used(reading)} | (self.used & ours & working)
        self.idle = working - self.used
        self.is_silent = False

    def _note_silence(self) -> None:
        if not self.is_silent:
            _log.warning(
                "nvidia-smi has failed or does not answer, so this worker cannot tell whether another "
                "program fills a GPU. It uses the GPUs that were free before. Check the output of nvidia-smi"
            )
        self.is_silent = True


def _is_used(reading: Reading) -> bool:
    return reading.has_process or (reading.memory or 0.0) >= _USED_MEMORY


# Locks that all users of a Linux machine share. Each is an abstract socket, whose name exists until its last
# descriptor is closed. Unlike a file, it has no permissions, no cleaner can delete it, and a service with a
# private /tmp sees it too. A container sees it only if it uses the host's network. See unix(7) and
# network_namespaces(7).
#
# Workers of different releases share the locks, so the names must not change.


class Locks:
    """The locks of one kind that an owner holds, by id. No method waits."""

    def __init__(self, kind: Kind) -> None:
        self._kind = kind
        self._held: dict[str, socket.socket] = {}
        self._changing = Lock()  # or else another thread could mistake this owner for another

    @property
    def ids(self) -> list[str]:
        """The ids of the held locks."""
        return list(self._held)

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of the held locks. A process that inherits them holds the locks too."""
        return [held.fileno() for held in self._held.values()]

    def take(self, id: str) -> bool:
        """Take a lock unless another owner has it, and return whether this owner holds it."""
        if id in self._held:
            return True
        held = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            with self._changing:
                held.bind(self._address(id))
                self._held[id] = held
        except OSError as exc:
            held.close()
            if exc.errno == errno.EADDRINUSE:
                return False
            raise
        return True

    def take_all(self, ids: Iterable[str]) -> bool:
        """Take all of these locks. If that fails, release every lock and return False."""
        if all(map(self.take, sorted(ids))):
            return True
        self.release()
        return False

    def is_taken(self, id: str) -> bool:
        """Return whether another owner has a lock, without taking it even for a moment."""
        with self._changing, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return id not in self._held and probe.connect_ex(self._address(id)) != errno.ECONNREFUSED

    def release(self) -> None:
        """Release all locks."""
        with self._changing:
            while self._held:
                _, held = self._held.popitem()
                held.close()

    def _address(self, id: str) -> str:
        return f"\0lakeshore-gpu-{self._kind}-{id}"
