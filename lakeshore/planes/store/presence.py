"""The presence of a store's workers: when each last asked for a job, and its inventory."""

from __future__ import annotations

import os
import socket
import time
from functools import cached_property

from lakeshore.base.caching import remember
from lakeshore.inventory import Inventory
from lakeshore.planes.contract import WorkerRow, check_name
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Transaction
from lakeshore.planes.store.inventories import Inventories
from lakeshore.planes.workers import DescribedWorker
from lakeshore.version import __version__

PRESENCE_SECONDS = 10.0
"""The minimum time between two writes of a worker's presence."""
_FORGET_WORKERS = 86400.0


class PresenceStore(StoreBase):
    """The part of a store that records and lists its workers."""

    _seen: dict[tuple[str, str], float]
    """The monotonic time at which this object last wrote a presence, by worker id and queue."""

    @cached_property
    def _inventories(self) -> Inventories:
        return Inventories()

    @property
    def _described(self) -> dict[str, Inventory]:
        """The inventories of the workers that claim through this object, by id."""
        described: dict[str, Inventory] = vars(self).setdefault("_described_by_id", {})  # atomic
        return described

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Store an inventory with the next claim of a worker. See `BasePlane.describe_worker`."""
        if inventory is None:
            self._described.pop(worker_id, None)
            return
        self._described[worker_id] = inventory
        for key in [key for key in self._seen.copy() if key[0] == worker_id]:
            self._seen.pop(key, None)

    def announce_worker(self, queue: str, worker_id: str) -> None:
        """Record a worker without a claim. See `BasePlane.announce_worker`."""
        check_name(queue, "queue")
        check_name(worker_id, "worker_id")
        self._write(lambda tx: self._note_presence(tx, worker_id, queue), durable=False)

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the present workers that have an inventory. See `BasePlane.described_workers`."""
        check_name(queue, "queue")
        params = {"ns": self._ns, "queue": queue, "now": self._now(), "mono": self._lease_clock()}
        return self._read(lambda tx: self._inventories.present(tx, params))

    def _workers(self, queue: str | None) -> list[WorkerRow]:
        params = {"ns": self._ns, "queue": queue}
        rows = self._read(lambda tx: tx.rows("workers", params))
        return [row._asdict() for row in rows]

    def _is_described(self, worker_id: str) -> bool:
        return worker_id in self._described

    def _is_present(self, worker_id: str, queue: str) -> bool:
        """Return whether this worker's presence was written within the last `PRESENCE_SECONDS`."""
        return self._seen.get((worker_id, queue), -1e9) > time.monotonic() - PRESENCE_SECONDS

    def _note_presence(self, tx: Transaction, worker_id: str, queue: str) -> None:
        if self._is_present(worker_id, queue):
            return
        now = self._now()
        tx.rows(
            "seen",
            {
                "ns": self._ns,
                "worker": worker_id,
                "queue": queue,
                "host": socket.gethostname(),
                "pid": os.getpid(),
                "version": __version__,
                "now": now,
            },
        )
        tx.rows("forget_workers", {"ns": self._ns, "cut": now - _FORGET_WORKERS})
        self._note_inventory(tx, worker_id, queue, self._described.get(worker_id))
        remember(self._seen, (worker_id, queue), time.monotonic(), most=1000)

    def _note_inventory(
        self, tx: Transaction, worker_id: str, queue: str, inventory: Inventory | None
    ) -> None:
        if inventory is not None:
            now = self._now()
            params = {"ns": self._ns, "worker": worker_id, "queue": queue, "now": now}
            self._inventories.put(tx, params, inventory, now - _FORGET_WORKERS)
