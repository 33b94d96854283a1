"""Claims in a queue that is paused, or has a limit on its concurrency, its rate or a job's name."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.planes import notifier
from lakeshore.planes.limits import name_in
from lakeshore.planes.owners import FAIR
from lakeshore.planes.store.engine import Row, Transaction

_NEIGHBOURS: Final = 200
"""How many rows on each side of a held job are held with it, since the jobs of a sweep are adjacent."""
_NEIGHBOUR_BYTES: Final = 64 * 1024
"""A neighbour with a larger envelope is not read until it is next in the queue."""


def of_claim(tx: Transaction, params: dict[str, Any]) -> Row | None:
    """Return the queue's row of ``queue_limit``, locked until the commit, or None if it has no limits."""
    rows = tx.rows("queue_limit", params)
    return rows[0] if rows else None


def claim(
    tx: Transaction,
    params: dict[str, Any],
    limited: Row,
    next_row: Callable[[], int | None],
    lapsed_row: Callable[[int | None], int | None],
    drawn: int | None,
    *,
    newest: bool,
) -> list[int] | None:
    """Claim one job if the limits allow it.

    Returns a list with the job's row number, an empty list if no job may start, or None if the job was held.

    A job whose worker died counts towards the concurrency limit until it is claimed again. At the limit, only
    such a job may therefore be claimed. `lapsed_row` maps the first such job to one that the worker accepts.
    """
    if limited.paused or (limited.next_at or 0.0) > params["now"]:
        return []
    names = usage_by_name(tx, params) if limited.has_names else {}
    if _is_full(tx, params, limited):
        seq = lapsed_row(_longest_lapsed(tx, params, limited))
    elif names:
        unhold_next(tx, params, names, newest=newest)
        seq = next_row()
    elif drawn is not None and _start(tx, params, limited, drawn):
        return [drawn]
    else:
        seq = next_row()
    if seq is None:
        return []
    if names and not admit_by_name(tx, params, names, seq):
        return None
    return [seq] if _start(tx, params, limited, seq) else []


def _start(tx: Transaction, params: dict[str, Any], limited: Row, seq: int) -> bool:
    """Claim a row and count it towards the rate limit. Return False if the row is not ready."""
    if not tx.update("claim", {**params, "seq": seq}):
        return False
    if limited.per_minute is not None:
        tx.rows("note_start", params)
    return True


def _is_full(tx: Transaction, params: dict[str, Any], limited: Row) -> bool:
    if limited.running is None:
        return False
    return bool(tx.rows("count_claimed", {**params, "n": limited.running})[0].n >= limited.running)


def _longest_lapsed(tx: Transaction, params: dict[str, Any], limited: Row) -> int | None:
    rows = tx.rows("longest_lapsed", {**params, "n": limited.running})
    return rows[0].seq if rows else None


def startable(tx: Transaction, params: dict[str, Any], lapsed: list[int], ready: list[int]) -> list[int]:
    """Return the rows that could start now, among the `lapsed`, the `ready` and the held ones."""
    limited = of_claim(tx, params)
    if limited is None:
        return lapsed + ready
    if limited.paused or (limited.next_at or 0.0) > params["now"]:
        return []
    if limited.has_names:
        ready = startable_by_name(tx, params) + ready
    if limited.running is not None:
        ready = ready[: limited.running - tx.rows("count_claimed", {**params, "n": limited.running})[0].n]
    return (lapsed + ready)[: None if limited.per_minute is None else 1]


def due_in(tx: Transaction, params: dict[str, Any], seconds: float) -> float:
    """Return the seconds until the limits let a job start, given that an unheld job is due in `seconds`."""
    limited = of_claim(tx, params)
    if limited is None:
        return seconds
    if limited.paused or (_is_full(tx, params, limited) and _longest_lapsed(tx, params, limited) is None):
        return notifier.SAFETY
    if limited.has_names:
        seconds = min(seconds, due_by_name(tx, params))
    return float(max(seconds, (limited.next_at or 0.0) - params["now"]))


# Claims in a queue that has limits on job names. A job's name is stored in its envelope. Only claims in such
# a queue read it, so submits and other queues are not slowed down. If a job is next while its name is at a
# limit, the job is *held*: it stays queued, but leaves the index of ready rows, so later claims do not have
# to skip it. Every write in this module happens while the queue's row of limits is locked.


@dataclass(slots=True)
class Usage:
    """The limits of a name, its running jobs (`claimed`), and those with an unexpired lease (`alive`)."""

    running: int | None
    next_at: float | None
    has_held: int
    claimed: int = 0
    alive: int = 0

    def wait(self, now: float, *, lapsed: bool = False) -> float:
        """Return the seconds until a job may start. A `lapsed` job already counts towards the limit."""
        if self.running is not None and (self.alive if lapsed else self.claimed) >= self.running:
            return math.inf
        return (self.next_at or 0.0) - now


def usage_by_name(tx: Transaction, params: dict[str, Any]) -> dict[str, Usage]:
    """Return the usage of each limited name, including jobs that started before the limit was set."""
    names, unknown = _usage(tx, params)
    for seq in unknown:
        for job in tx.rows("state_and_envelope", {"seq": seq}):
            tx.rows("put_job_name", {"seq": seq, "name": _limited_name(job.envelope, names), "held": 0})
    return _usage(tx, params)[0] if unknown else names


def _usage(tx: Transaction, params: dict[str, Any]) -> tuple[dict[str, Usage], list[int]]:
    """Return the usage of each limited name, and the running rows whose names have not been read yet."""
    names = {
        row.name: Usage(row.running, row.next_at, row.has_held) for row in tx.rows("limited_names", params)
    }
    unknown = []
    for job in tx.rows("running_names", params):
        if job.name is None:
            unknown.append(job.seq)
        elif job.name in names:
            names[job.name].claimed += 1
            names[job.name].alive += job.is_alive
    return names, unknown


def _limited_name(envelope: bytes | None, names: Mapping[str, Usage]) -> str:
    name = name_in(envelope)
    return name if name in names else ""


def unhold_next(tx: Transaction, params: dict[str, Any], names: Mapping[str, Usage], *, newest: bool) -> None:
    """For each name that may start a job, make its next held job ready at its original position.

    If owners take turns, this applies to the next job of each owner.
    """
    statement = "newest_held" if newest else "oldest_held"
    if params["kind"] == FAIR:
        statement = "oldest_held_by_owner"
    for name, usage in names.items():
        if usage.has_held and usage.wait(params["now"]) <= 0:
            while rows := tx.rows(statement, {**params, "name": name}):
                are_ready = [_unhold(tx, {**params, "seq": row.seq}) for row in rows]
                if all(are_ready):  # otherwise one was cancelled, concurrently or by an older version
                    break


def _unhold(tx: Transaction, row: dict[str, Any]) -> bool:
    is_ready = bool(tx.update("unhold", row))
    tx.rows("drop_job_name", row)
    return is_ready


def admit_by_name(tx: Transaction, params: dict[str, Any], names: Mapping[str, Usage], seq: int) -> bool:
    """Record the start of a job if its name's limits allow it. Otherwise hold the job and return False."""
    job = tx.rows("state_and_envelope", {"seq": seq})[0]
    name = _limited_name(job.envelope, names)
    if name and names[name].wait(params["now"], lapsed=job.state == "running") > 0:
        _hold(tx, params, {seq: name, **_neighbours_to_hold(tx, params, names, seq)})
        return False
    tx.rows("put_job_name", {"seq": seq, "name": name, "held": 0})
    if name:
        tx.rows("note_name_start", {**params, "name": name})
    return True


def _neighbours_to_hold(
    tx: Transaction, params: dict[str, Any], names: Mapping[str, Usage], seq: int
) -> dict[int, str]:
    at_limit = {name: usage for name, usage in names.items() if usage.wait(params["now"]) > 0}
    bounds = {"first": seq - _NEIGHBOURS, "last": seq + _NEIGHBOURS, "max_bytes": _NEIGHBOUR_BYTES}
    rows = tx.rows("ready_between", {**params, **bounds})
    return {row.seq: name for row in rows if (name := _limited_name(row.envelope, at_limit))}


def _hold(tx: Transaction, params: dict[str, Any], jobs: Mapping[int, str]) -> None:
    rows = [{**params, "seq": seq, "name": name, "held": 1} for seq, name in jobs.items()]
    counts = tx.update_many("hold", rows)
    tx.run_many("put_job_name", [row for row, count in zip(rows, counts, strict=True) if count])


def startable_by_name(tx: Transaction, params: dict[str, Any]) -> list[int]:
    """Return a held row for each name that may start a job now."""
    usages = _usage(tx, params)[0].items()
    names = [name for name, usage in usages if usage.has_held and usage.wait(params["now"]) <= 0]
    return [row.seq for name in names for row in tx.rows("oldest_held", {**params, "name": name})]


def due_by_name(tx: Transaction, params: dict[str, Any]) -> float:
    """Return the seconds until a held job may start."""
    waits = (usage.wait(params["now"]) for usage in _usage(tx, params)[0].values() if usage.has_held)
    return min(waits, default=math.inf)
