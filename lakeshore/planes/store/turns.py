"""The claim order "fair", in which the owners of a queue's jobs take turns.

1. The highest priority goes first. Within it, a job whose lease has expired is next, since it had its turn.
2. Then comes the owner with the fewest running jobs in the queue, and then the one served least recently.
3. Each owner's jobs start oldest first. All jobs without an owner count as those of one owner.

The index ``ready_by_owner`` leaves out the rows whose owner is NULL, so queues without owners do not pay for
it. A job without an owner gets the empty owner instead if it is submitted behind a job that has an owner.
Any other such job is found at the head of the queue.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from lakeshore.planes.store.engine import Row, Transaction

_MOST_OWNERS: Final = 1000
_MOST_LAPSED: Final = 100
_MOST_OF_OWNER: Final = 100
"""How many jobs of one owner a worker looks past, if it leaves them for other workers."""


def next_row(tx: Transaction, params: dict[str, Any]) -> int | None:
    """Return the row to claim, locked until the commit."""
    tx.rows("promote", params)
    while True:
        owners = tx.rows("owners_in_turn", {**params, "n": 1})
        for row in tx.rows("offered_lapsed", {**params, "n": _MOST_LAPSED, "skipped": 0}):
            is_first = not owners or row.priority >= owners[0].priority
            if is_first and tx.rows("try_claimable", {**params, "seq": row.seq}):
                return int(row.seq)
        if not owners:
            return None
        # On PostgreSQL, another transaction may claim or cancel the row first.
        for row in _jobs_of(tx, params, owners[0], 1):
            if tx.rows("lock_claimable", {**params, "seq": row.seq}):
                return int(row.seq)


def offered(tx: Transaction, params: dict[str, Any]) -> Iterator[Row]:
    """Yield the first ready rows of each owner in turn, for a worker that accepts only some jobs."""
    for owner in tx.rows("owners_in_turn", {**params, "n": _MOST_OWNERS}):
        yield from _jobs_of(tx, params, owner, _MOST_OF_OWNER)


def _jobs_of(tx: Transaction, params: dict[str, Any], owner: Row, n: int) -> list[Row]:
    if owner.owned_by is None:
        return tx.rows("offered_oldest", {**params, "n": 1, "skipped": 0})
    wanted = {"owner": owner.owned_by, "priority": owner.priority, "n": n, "skipped": 0}
    return tx.rows("offered_of_owner", params | wanted)
