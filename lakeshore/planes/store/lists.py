"""Listing, searching and tagging the jobs of a store."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, Final

from lakeshore import wire
from lakeshore.errors import DispatchError, UnknownInvocation
from lakeshore.planes.contract import MOST_TAGS, JobRow
from lakeshore.planes.owners import reason_to_wait
from lakeshore.planes.search import Search, name_tag
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.store.sentinels import is_blocked
from lakeshore.states import State

ALL: Final = 2**62
"""A number greater than any row number."""
_WALKED: Final = 2000
"""How many of the newest rows a listing by queue or state scans before it falls back on the indexes."""
_PAGE: Final = 500
"""The maximum number of rows that a search reads at once, possibly with their envelopes."""
_SEARCHED_BYTES: Final = 1 << 20
"""The largest envelope that is searched for a name or an argument."""


class ListStore(StoreBase):
    """The part of a store that lists and tags jobs."""

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        params = {"ns": self._ns, "id": inv_id}

        def work(tx: Transaction) -> list[str]:
            place = tx.rows("place", params)
            if not place:
                raise UnknownInvocation(
                    f"tag: job {inv_id!r} not found. Check the id, and check that you are using the store "
                    "or control plane that the job was submitted to."
                )
            seq = place[0].seq
            if remove:
                tx.run_many("remove_tag", [{"seq": seq, "name": tag} for tag in remove])
            if add:
                tx.run_many("add_tag", [{"ns": self._ns, "seq": seq, "name": tag} for tag in add])
            tags = [row.name for row in tx.rows("tags", {"seq": seq})]
            if len(tags) > MOST_TAGS:
                raise DispatchError(
                    f"tag: job {inv_id!r} would have {len(tags)} tags, but the maximum is {MOST_TAGS}. "
                    "Remove some tags first."
                )
            return tags

        return self._write(work) if add or remove else self._read(work)

    def tags(self) -> list[str]:
        """Return up to 1,000 of the tags that are in use."""
        return [row.name for row in self._read(lambda tx: tx.rows("known_tags", {"ns": self._ns}))]

    def _job_row(self, row: Row) -> JobRow:
        """Convert the columns of a job to the dict that callers receive."""
        lease_until = row.lease_until
        has_waited = row.error and row.state != State.QUEUED and reason_to_wait(row.error)
        job: JobRow = {
            "id": row.id,
            "ns": row.ns,
            "queue": row.queue,
            "state": row.state,
            "priority": row.priority,
            "key": row.key,
            "result": row.result,
            "error": None if has_waited else row.error,
            "traceback": row.traceback,
            "worker_id": row.worker_id,
            "attempt": row.attempt,
            "fence": row.fence,
            "losses": row.losses,
            "parent": row.parent,
            "submitted_at": row.submitted_at,
            "not_before": None if is_blocked(row.not_before) else row.not_before,
            "lease_expires_at": None
            if lease_until is None
            else lease_until + (self._now() - self._lease_clock()),
            "started_at": row.started_at,
            "finished_at": row.finished_at,
            "tags": sorted(row.tags.split(",")) if row.tags else [],
        }
        if row.worker_id is not None and row.not_before is not None:
            job["not_before"] = None
            job["interrupted_at"] = row.not_before
        if row.owned_by:
            job["owner"] = row.owned_by
        if row.cancelled_by and row.state == State.CANCELLED:  # a requeue by an older server leaves the name
            job["cancelled_by"] = row.cancelled_by
        return job

    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]:
        params = {"ns": self._ns, "queue": search.queue, "state": search.state, "limit": min(limit, ALL)}
        params["owner"] = search.owner

        def work(tx: Transaction) -> list[Row]:
            end = ALL
            if before is not None:
                place = tx.rows("place", {"ns": self._ns, "id": before})
                if not place:
                    return []
                end = place[0].seq
            first = 0 if search.since is None else _first_from(tx, search.since)
            past = ALL if search.until is None else _first_from(tx, search.until)
            params.update(first=first, before=min(past, end))
            if not (search.tags or search.traces):
                return _list(tx, params)
            return _with_renamed(tx, search, params, _search(tx, search, params))

        rows = [self._job_row(row) for row in self._read(work)]
        for row in rows:
            del row["result"]
        return rows


def _first_from(tx: Transaction, moment: float) -> int:
    """Return the number of the first row that was submitted at or after `moment`.

    Rows are in order of submission time, unless a clock was set back. A binary search therefore finds the
    row, without an index on the time, which would slow down submits.
    """
    low, high = 0, (tx.rows("newest", {})[0].seq or 0) + 1
    while low < high:
        middle = (low + high) // 2
        rows = tx.rows("submitted_from", {"seq": middle})
        if rows and rows[0].submitted_at < moment:
            low = rows[0].seq + 1
        else:
            high = middle
    return low


def _list(tx: Transaction, params: dict[str, Any]) -> list[Row]:
    """Return the rows that match the optional queue and state."""
    queue, state = params["queue"], params["state"]
    if state == State.RUNNING:
        return tx.rows("list_running", params)
    is_all = queue is None and state is None
    rows = tx.rows("list", {**params, "window": ALL if is_all else _WALKED})
    if is_all or len(rows) >= params["limit"]:
        return rows
    queues = [queue] if queue is not None else [row.queue for row in tx.rows("queues_of", params)]
    return tx.rows("list_rare", {**params, "queues": json.dumps(queues)})


def _with_renamed(tx: Transaction, search: Search, params: dict[str, Any], found: list[Row]) -> list[Row]:
    """Add the jobs that were renamed to the name of a search. Their envelopes have no trace of it."""
    tag = None if search.name is None or search.tags else name_tag(search.name)
    if tag is None:
        return found
    renamed = _search(tx, replace(search, tags=(tag,)), params)
    rows = {row.seq: row for row in (*found, *renamed)}
    return [rows[seq] for seq in sorted(rows, reverse=True)[: params["limit"]]]


def _search(tx: Transaction, search: Search, params: dict[str, Any]) -> list[Row]:
    """Return the rows that match the tags, the name and the arguments of a search.

    The candidates are the rows with the first tag or, without tags, the rows that contain the `Traces`.
    """
    traces, limit, n_rows = search.traces, params["limit"], min(params["limit"], _PAGE)
    params = {**params, "limit": n_rows, "most": 0 if traces is None else _SEARCHED_BYTES}
    if search.tags:
        statement, params["tag"] = "list_tagged", search.tags[0]
    else:
        assert traces is not None
        statement = "list_traced"
        params |= {**traces._asdict(), "args": wire.pack("args")}
    found: list[Row] = []
    while len(found) < limit:
        rows = tx.rows(statement, params)
        found += [row._replace(envelope=None) for row in rows if search.accepts(row.tags, row.envelope)]
        if len(rows) < n_rows:
            break
        params["before"] = rows[-1].seq
    return found[:limit]
