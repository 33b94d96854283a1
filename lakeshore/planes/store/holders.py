"""The holders of a store. Each is an empty journal in the namespace `RESERVED`, whose ``stem`` is JSON.

A holder renews its record for as long as it keeps the process, so the record of a killed worker expires.
"""

from __future__ import annotations

import contextlib
import json
import time
from typing import Final

from lakeshore.base.caching import remember
from lakeshore.planes.contract import check_name
from lakeshore.planes.holders import NOTICED_SECONDS, Holder
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import RESERVED, Row, Transaction
from lakeshore.planes.workers import has_died

SILENT_SECONDS = 12.0
"""A holder that has not renewed its record for this long is gone. A local death is seen at once."""
_RENEW_SECONDS: Final = 3.0
_FORGET_SECONDS: Final = 3600.0
_MOST_CACHED: Final = 1000


def _prefix(ns: str, queue: str | None) -> str:
    of_namespace = f"holder-of-{len(ns)}-{ns}-"
    return of_namespace if queue is None else f"{of_namespace}{len(queue)}-{queue}-"


def record_range(ns: str, queue: str | None) -> dict[str, str]:
    """Return the statement parameters that select the records of one queue, or of all queues."""
    prefix = _prefix(ns, queue)
    return {"notes": RESERVED, "low": prefix, "high": f"{prefix[:-1]}."}  # "." follows "-"


def _notes(tx: Transaction, ns: str, queue: str | None) -> list[Row]:
    return tx.rows("notes_between", record_range(ns, queue))


def _holder_in(note: Row) -> Holder | None:
    with contextlib.suppress(ValueError):  # a damaged record must not stop claims
        return Holder.from_data(json.loads(note.stem))
    return None


def _living(tx: Transaction, ns: str, queue: str | None, now: float) -> list[Holder]:
    holders = [_holder_in(note) for note in _notes(tx, ns, queue) if note.posted_at > now - SILENT_SECONDS]
    return [holder for holder in holders if holder is not None and not has_died(holder.worker_id)]


class QueueHolders:
    """Finds the holders of a queue for its claims. That a queue has none is remembered for a short time."""

    def __init__(self) -> None:
        self._none_until: dict[tuple[str, str], float] = {}
        self._with_holders: set[tuple[str, str]] = set()

    def find(self, tx: Transaction, ns: str, queue: str, now: float) -> list[Holder]:
        """Return the holders of a queue that have not been released."""
        if time.monotonic() < self._none_until.get((ns, queue), 0.0):
            return []
        until = time.monotonic() + NOTICED_SECONDS
        holders = [each for each in _living(tx, ns, queue, now) if not each.is_released]
        if holders:
            self._with_holders.add((ns, queue))
            return holders
        remember(self._none_until, (ns, queue), until, most=_MOST_CACHED)
        self._with_holders.discard((ns, queue))
        return []

    def had_any(self, ns: str, queue: str) -> bool:
        """Return whether the last call of `find` for a queue returned holders."""
        return (ns, queue) in self._with_holders


class HolderStore(StoreBase):
    """The methods of a plane that report, list and release holders."""

    def holders(self) -> list[Holder]:
        """Return the holders that are alive. See `BasePlane.holders`."""
        return self._read(lambda tx: _living(tx, self._ns, None, self._now()))

    def report_holder(self, holder: Holder) -> bool:
        """Record or renew a holder. See `BasePlane.report_holder`."""
        note = self._note_of(holder.queue, holder.worker_id)
        if note is None:
            self._write(lambda tx: self._add(tx, holder), durable=False)
            return False
        before = _holder_in(note)
        if before is not None and (before.process, before.pid) == (holder.process, holder.pid):
            holder = holder._replace(is_released=before.is_released)
        if holder != before or note.posted_at < self._now() - _RENEW_SECONDS:
            self._swap(note, holder)  # if a release has come between, the next report sees it
        return holder.is_released

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Delete the record of a holder. See `BasePlane.forget_holder`."""
        note = self._note_of(queue, worker_id)
        if note is not None:
            self._write(lambda tx: tx.rows("drop_note", {"jid": note.jid}), durable=False)

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a holder to end a process. See `BasePlane.release_holder`."""
        while (note := self._note_of(queue, worker_id)) is not None:
            holder = _holder_in(note)
            if holder is None or holder.process != process:
                break
            if self._swap(note, holder._replace(is_released=True)):
                return True
        return False

    def _note_of(self, queue: str, worker_id: str) -> Row | None:
        id = _prefix(self._ns, check_name(queue, "queue")) + check_name(worker_id, "worker_id")
        params = {"ns": RESERVED, "id": id}
        notes = self._read(lambda tx: tx.rows("note", params))
        return notes[0] if notes else None

    def _add(self, tx: Transaction, holder: Holder) -> None:
        """Record a new holder, and delete the records that killed workers have left."""
        now = self._now()
        for note in _notes(tx, self._ns, None):
            if note.posted_at < now - _FORGET_SECONDS:
                tx.rows("drop_note", {"jid": note.jid})
        id = _prefix(self._ns, holder.queue) + holder.worker_id
        params = {"ns": RESERVED, "id": id, "stem": json.dumps(holder._asdict()), "now": now}
        if not tx.update("renew_note", params):
            tx.insert("open_journal", {**params, "n": 0})

    def _swap(self, note: Row, holder: Holder) -> bool:
        """Replace a record unless it has changed since it was read. Return whether it was replaced."""
        params = {"jid": note.jid, "old": note.stem, "stem": json.dumps(holder._asdict()), "now": self._now()}
        return bool(self._write(lambda tx: tx.update("swap_note", params), durable=False))
