"""The presence and the inventories of workers, which are stored as journals.

Each distinct inventory is one journal with one frame. Each worker has an empty journal, whose ``stem`` is the
name of its inventory's journal.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.inventory import Inventory
from lakeshore.planes.contract import WorkerRow, check_name
from lakeshore.planes.requirements import Requirements
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import RESERVED, Transaction
from lakeshore.planes.workers import PRESENT_SECONDS, DescribedWorker, is_gone
from lakeshore.version import __version__
from lakeshore.wire.versions import newest_read_by

FLEET_SECONDS = 1.0
"""How long claims rely on a list of a queue's workers. With many workers, the list is kept longer."""
_WORKERS_PER_SECOND: Final = 20
_RENEW_SECONDS: Final = 600.0
_MOST_CACHED: Final = 1000
_MOST_JOBS: Final = 100_000
PRESENCE_SECONDS = 10.0
"""The minimum time between two writes of a worker's presence."""
_FORGET_WORKERS = 86400.0


def _link_prefix(ns: str) -> str:
    return f"inventory-of-{len(ns)}-{ns}-"


class _Fleet(NamedTuple):
    """The workers of a queue by id, or none if all are alike. Valid until `until`."""

    mixed: dict[str, DescribedWorker]
    until: float


def _better_than(
    own: DescribedWorker, workers: Iterable[DescribedWorker], needed: Requirements
) -> list[DescribedWorker]:
    """Return the workers that have what `own` lacks for a job."""
    workers = [other for other in workers if newest_read_by(other.version) >= needed.wire_version]
    if needed.lacks_gpus(own.inventory):
        return [other for other in workers if len(other.inventory.gpus) >= needed.ranks]
    if not needed.unmet(own.inventory):
        return []
    able = [other for other in workers if not needed.lacks_gpus(other.inventory)]
    suitable = [other for other in able if not needed.unmet(other.inventory)]
    if suitable or not needed.lacks_python(own.inventory):
        return suitable
    # The job may succeed without a package, but it cannot even be loaded by another Python.
    return [other for other in able if not needed.lacks_python(other.inventory)]


class Inventories:
    """Reads and writes the inventories in one store, and caches what claims need."""

    def __init__(self) -> None:
        self._by_name: dict[str, Inventory] = {}
        self._fleets: dict[tuple[str, str], _Fleet] = {}
        self._jobs: dict[int, tuple[Requirements, bool]] = {}

    def put(
        self, tx: Transaction, params: dict[str, Any], inventory: Inventory, forget_before: float
    ) -> None:
        """Record the inventory of the worker in `params`. A new worker also deletes expired records."""
        name, now = f"inventory-{inventory.digest}", params["now"]
        link = {"ns": RESERVED, "id": _link_prefix(params["ns"]) + params["worker"], "stem": name}
        before = tx.rows("note", link)
        if before and before[0].stem == name and before[0].posted_at > now - _RENEW_SECONDS:
            return
        own = {"ns": RESERVED, "id": name, "stem": name, "now": now}
        if not tx.update("renew_note", own):
            jid = tx.insert("open_journal", {**own, "n": 1})
            tx.rows("put_frame", {"jid": jid, "seq": 0, "body": json.dumps(inventory.to_data()).encode()})
        if not tx.update("renew_note", {**link, "now": now}):
            tx.insert("open_journal", {**link, "now": now, "n": 0})
            for note in tx.rows("old_inventories", {"ns": RESERVED, "cut": forget_before}):
                if tx.update("prune_note", {"jid": note.jid, "cut": forget_before}):
                    tx.rows("prune_topic_frames", {"jid": note.jid})
        self._fleets.pop((params["ns"], params["queue"]), None)

    def present(self, tx: Transaction, params: dict[str, Any]) -> list[DescribedWorker]:
        """Return the workers of a queue that have an inventory, and poll for jobs or are running one."""
        where = {
            "notes": RESERVED,
            "prefix": _link_prefix(params["ns"]),
            "cut": params["now"] - PRESENT_SECONDS,
        }
        return [
            DescribedWorker(
                row.worker_id, row.host, bool(row.running) or inventory.is_blocked, inventory, row.version
            )
            for row in tx.rows("described_workers", {**params, **where})
            if not is_gone(row._asdict()) and (inventory := self._named(tx, row.stem)) is not None
        ]

    def _named(self, tx: Transaction, name: str) -> Inventory | None:
        inventory = self._by_name.get(name)
        if inventory is None:
            for journal in tx.rows("note", {"ns": RESERVED, "id": name}):
                for _, body in tx.frames({"jid": journal.jid, "since": -1, "last": 0}, 1)[0]:
                    with contextlib.suppress(ValueError):  # a damaged record must not stop claims
                        inventory = Inventory.from_data(json.loads(body))
                        remember(self._by_name, name, inventory, most=_MOST_CACHED)
        return inventory

    def mixed(self, tx: Transaction, params: dict[str, Any]) -> dict[str, DescribedWorker]:
        """Return the `present` workers by id, or nothing if each of them accepts every job."""
        key, now = (params["ns"], params["queue"]), time.monotonic()
        fleet = self._fleets.get(key)
        if fleet is None or now >= fleet.until:
            workers = self.present(tx, params)
            gpu_counts = {len(worker.inventory.gpus) for worker in workers} - {0}
            is_mixed = len({worker.inventory.software for worker in workers}) > 1 or len(gpu_counts) > 1
            is_mixed |= any(worker.inventory.n_unavailable_gpus for worker in workers)
            fleet = _Fleet(
                {worker.worker_id: worker for worker in workers if is_mixed},
                now + FLEET_SECONDS * max(1, len(workers) / _WORKERS_PER_SECOND),
            )
            remember(self._fleets, key, fleet, most=_MOST_CACHED)
        return fleet.mixed

    def was_mixed(self, ns: str, queue: str) -> bool:
        """Return whether the last call of `mixed` for a queue returned workers."""
        fleet = self._fleets.get((ns, queue))
        return fleet is not None and bool(fleet.mixed)

    def is_alike(self, ns: str, queue: str) -> bool:
        """Return whether `mixed` would return nothing for a queue, without needing the database."""
        fleet = self._fleets.get((ns, queue))
        return fleet is not None and not fleet.mixed and time.monotonic() < fleet.until

    def leaving(
        self, tx: Transaction, params: dict[str, Any], accepts: Callable[[str, int], bool]
    ) -> Callable[[int], bool] | None:
        """Return a function that says whether the claimant leaves a row for a better worker, or for later.

        Returns None if the worker leaves no rows. `accepts` says whether a worker's share includes a row.
        """
        workers = self.mixed(tx, params)
        own = workers.get(params["worker"])
        if own is None:
            return None
        better: dict[Requirements, list[DescribedWorker]] = {}

        def leaves(seq: int) -> bool:
            needed, has_parent = self._job(tx, seq)
            if needed.waits_for_gpus(own.inventory):
                return True
            if needed not in better:
                better[needed] = _better_than(own, workers.values(), needed)
            # A busy worker may be running a job that waits for this child.
            return any(
                not (has_parent and other.is_busy) and accepts(other.worker_id, seq)
                for other in better[needed]
            )

        return leaves

    def _job(self, tx: Transaction, seq: int) -> tuple[Requirements, bool]:
        """Return the requirements of a row, and whether another job submitted it."""
        known = self._jobs.get(seq)
        if known is None:
            known = Requirements(), False
            for row in tx.rows("parent_and_envelope", {"seq": seq}):
                known = Requirements.in_envelope(row.envelope), row.parent is not None
            remember(self._jobs, seq, known, most=_MOST_JOBS)  # row numbers are never reused
        return known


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
