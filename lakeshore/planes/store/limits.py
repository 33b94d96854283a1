"""Claims in a queue that has a concurrency limit or a rate limit, or is paused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lakeshore.planes import notifier
from lakeshore.planes.store import name_limits
from lakeshore.planes.store.engine import Row, Transaction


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
    names = name_limits.of_claim(tx, params) if limited.has_names else {}
    if _is_full(tx, params, limited):
        seq = lapsed_row(_longest_lapsed(tx, params, limited))
    elif names:
        name_limits.unhold_next(tx, params, names, newest=newest)
        seq = next_row()
    elif drawn is not None and _start(tx, params, limited, drawn):
        return [drawn]
    else:
        seq = next_row()
    if seq is None:
        return []
    if names and not name_limits.admit(tx, params, names, seq):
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
        ready = name_limits.startable(tx, params) + ready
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
        seconds = min(seconds, name_limits.due_in(tx, params))
    return float(max(seconds, (limited.next_at or 0.0) - params["now"]))
