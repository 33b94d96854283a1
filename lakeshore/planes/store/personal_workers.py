"""Which member has started which worker. Each record is an empty journal in `RESERVED`.

A server writes the record with the presence of a member's worker. Its ``stem`` is the member's name. Another
record marks the worker's queue, so that the claims in other queues need only one lookup.
"""

from __future__ import annotations

import time
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.planes.store.engine import RESERVED, Transaction
from lakeshore.planes.workers import PRESENT_SECONDS, is_gone

KNOWN_SECONDS = 1.0
"""How long claims rely on a list of a queue's personal workers."""
_RENEW_SECONDS: Final = 600.0
_MOST_CACHED: Final = 1000


class _Known(NamedTuple):
    """A result of `PersonalWorkers.present`, which is valid `until` a monotonic time."""

    owners: dict[str, str] | None
    until: float


def _prefix(ns: str) -> str:
    return f"owner-of-{len(ns)}-{ns}-"


def _mark(params: dict[str, Any]) -> dict[str, Any]:
    return {"ns": RESERVED, "id": f"personal-{len(params['ns'])}-{params['ns']}-{params['queue']}"}


def _write(tx: Transaction, note: dict[str, Any]) -> None:
    """Create a record, or renew it so that it is not pruned."""
    before = tx.rows("note", note)
    if not before:
        tx.insert("open_journal", {**note, "n": 0})
    elif before[0].posted_at < note["now"] - _RENEW_SECONDS:
        tx.update("renew_note", note)


def owner_of(tx: Transaction, ns: str, worker_id: str) -> str | None:
    """Return the member who has used a worker id, or None if no member has."""
    notes = tx.rows("note", {"ns": RESERVED, "id": _prefix(ns) + worker_id})
    return str(notes[0].stem) if notes else None


def all_owners(tx: Transaction, ns: str) -> dict[str, str]:
    """Return the owners of a namespace's personal workers by worker id, including workers that are gone."""
    rows = tx.rows("worker_owners", {"ns": ns, "notes": RESERVED, "prefix": _prefix(ns)})
    return {row.worker_id: row.stem for row in rows}


def only_members_served(tx: Transaction, params: dict[str, Any]) -> set[str] | None:
    """Return the members who have workers for a queue, or None if it has none or also a shared worker."""
    if not tx.rows("note", _mark(params)):
        return None
    owners = _read_present(tx, params)
    for row in tx.rows("workers", params):
        is_active = row.running or row.seen_at > params["now"] - PRESENT_SECONDS
        if row.worker_id not in owners and is_active and not is_gone(row._asdict()):
            return None
    return set(owners.values()) or None


class PersonalWorkers:
    """Writes the records of one store, and caches what claims need."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], _Known] = {}

    def put(self, tx: Transaction, params: dict[str, Any], member: str) -> None:
        """Record that the worker in `params` belongs to a member."""
        key, content = (params["ns"], params["queue"]), {"stem": member, "now": params["now"]}
        known = self._known.get(key)
        if known is not None and params["worker"] not in (known.owners or ()):
            self._known.pop(key, None)
        _write(tx, {"ns": RESERVED, "id": _prefix(params["ns"]) + params["worker"], **content})
        _write(tx, _mark(params) | content)

    def present(self, tx: Transaction, params: dict[str, Any]) -> dict[str, str] | None:
        """Return the owners of the personal workers that poll a queue or run its jobs, by worker id.

        Returns None if the queue has never had such a worker.
        """
        key = params["ns"], params["queue"]
        known = self._known.get(key)
        if known is None or time.monotonic() >= known.until:
            owners = _read_present(tx, params) if tx.rows("note", _mark(params)) else None
            known = _Known(owners, time.monotonic() + KNOWN_SECONDS)
            remember(self._known, key, known, most=_MOST_CACHED)
        return known.owners

    def had_any(self, ns: str, queue: str) -> bool:
        """Return whether the last call of `present` for a queue returned anything but None."""
        known = self._known.get((ns, queue))
        return known is not None and known.owners is not None

    def has_none(self, ns: str, queue: str) -> bool:
        """Return whether `present` would return None for a queue, without needing the database."""
        known = self._known.get((ns, queue))
        return known is not None and known.owners is None and time.monotonic() < known.until


def _read_present(tx: Transaction, params: dict[str, Any]) -> dict[str, str]:
    where = {"notes": RESERVED, "prefix": _prefix(params["ns"]), "cut": params["now"] - PRESENT_SECONDS}
    rows = tx.rows("described_workers", params | where)
    return {row.worker_id: row.stem for row in rows if not is_gone(row._asdict())}
