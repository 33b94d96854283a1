"""The owners of a store's jobs, and how many jobs wait before a given one."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, NamedTuple

from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.division import only_members_served
from lakeshore.planes.store.engine import Transaction
from lakeshore.planes.store.lists import ALL


class _Waiting(NamedTuple):
    """One owner's ready jobs of a priority: their number, those older than a given job, and the first row."""

    n: int
    n_older: int
    first_seq: int


class OwnerStore(StoreBase):
    """The part of a store that reads the owners of jobs."""

    def owners_of(self, ids: Iterable[str]) -> dict[str, str | None]:
        """Return the owner of each of these jobs that exists."""
        params = {"ns": self._ns, "ids": json.dumps(list(ids))}
        return {row.id: row.owner or None for row in self._read(lambda tx: tx.rows("owners_of", params))}

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        rows = self._read(lambda tx: tx.rows("unfinished_by_owner", {"ns": self._ns}))
        return [
            OwnerCount(row.queue, row.owned_by or None, int(row.queued), int(row.running)) for row in rows
        ]

    def _jobs_ahead(self, inv_id: str) -> int | None:
        params = {"ns": self._ns, "id": inv_id, "now": self._now(), "mono": self._lease_clock()}
        return self._read(lambda tx: _count_ahead(tx, params))


def _count_ahead(tx: Transaction, params: dict[str, Any]) -> int | None:
    jobs = tx.rows("due_job", params)
    if not jobs:
        return None
    params = params | jobs[0]._asdict()
    served = {row.owned_by: row.served_at for row in tx.rows("turns", params)}
    # The workers count as fair if a turn was taken since the oldest running job started.
    is_fair = bool(served) and max(served.values()) >= (tx.rows("first_start", params)[0].started_at or 0)
    members = only_members_served(tx, params) if params["owned_by"] else None
    if members is None:
        n_higher = int(tx.rows("count_higher", params)[0].n)
        n_older = int(tx.rows("count_older", params)[0].n)
        if not is_fair:
            return n_higher + n_older
        return n_higher + _count_turns(tx, params, served, _with_unowned(tx, params, n_older))

    members.add(params["owned_by"])  # the job's owner may be about to start workers
    n_higher = sum(row.n for row in tx.rows("higher_by_owner", params) if row.owned_by in members)
    waiting = {owner: each for owner, each in _waiting_by_owner(tx, params).items() if owner in members}
    if not is_fair:
        return n_higher + sum(each.n_older for each in waiting.values())
    return n_higher + _count_turns(tx, params, served, waiting)


def _waiting_by_owner(tx: Transaction, params: dict[str, Any]) -> dict[str, _Waiting]:
    rows = tx.rows("level_by_owner", params)
    return {row.owned_by: _Waiting(row.n, row.n_older, row.first_seq) for row in rows}


def _with_unowned(tx: Transaction, params: dict[str, Any], n_older: int) -> dict[str, _Waiting]:
    """Like `_waiting_by_owner`, but also with the jobs without an owner, under the name ""."""
    waiting = _waiting_by_owner(tx, params)
    n_all = tx.rows("count_older", {**params, "seq": ALL})[0].n
    n_unowned = max(0, n_all - sum(each.n for each in waiting.values()))
    n_older_unowned = max(0, n_older - sum(each.n_older for each in waiting.values()))
    waiting[""] = _Waiting(n_unowned, n_older_unowned, 0 if n_older_unowned else params["seq"])
    return waiting


def _count_turns(
    tx: Transaction, params: dict[str, Any], served: dict[str, float], waiting: dict[str, _Waiting]
) -> int:
    """Count the jobs of the same priority that start first, if each owner starts one job per round."""
    running = {row.owned_by: row.n for row in tx.rows("running_by_owner", params)}

    def rank(owner: str) -> tuple[int, float, int]:
        return running.get(owner, 0), served.get(owner, 0.0), waiting[owner].first_seq

    own = params["owned_by"] or ""
    rounds = waiting.setdefault(own, _Waiting(0, 0, params["seq"])).n_older
    return sum(min(jobs.n, rounds + (rank(owner) < rank(own))) for owner, jobs in waiting.items())
