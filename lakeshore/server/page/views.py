"""The content of each view of the web page. The templates escape it."""

from __future__ import annotations

import contextlib
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from lakeshore import wire
from lakeshore.operations.status import origin_of
from lakeshore.operations.summary import call_of, listed_envelope, shown_tags, summarize, summarize_queues
from lakeshore.operations.why import why
from lakeshore.planes import protocol
from lakeshore.planes.contract import JobRow, check_id, check_name, check_tags
from lakeshore.planes.search import Search
from lakeshore.planes.workers import is_gone
from lakeshore.server.http import Refusal
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.states import TERMINAL, State
from lakeshore.text import (
    parse_argument,
    parse_moment,
)

RECENT: Final = 15
PAGE: Final = 50
SEARCHED: Final = ("find", "tag", "arg", "queue", "state", "since")
"""The fields of the search form."""
AGES: Final = {"1h": "last hour", "1d": "last day", "7d": "last 7 days", "30d": "last 30 days"}
_SEARCHED: Final = 5000
"""Number of recent jobs that are searched for an id prefix."""


def overview(plane: NamespaceStore) -> dict[str, Any]:
    """Return the queues, the schedules, the workers and the newest jobs."""
    return {
        "queues": summarize_queues(plane, plane.job_counts.get().value),
        "schedules": [(each, each.last_id and plane.listed(each.last_id)) for each in plane.schedules()],
        "workers": [worker for worker in plane.workers() if not is_gone(worker)],
        **_table(plane, plane.invocations(limit=RECENT)),
    }


def jobs(plane: NamespaceStore, query: Mapping[str, str]) -> dict[str, Any]:
    """Return one page of the jobs that match a query, or the error in the query."""
    text, queue = query["find"].strip(), query["queue"]
    queues = sorted({*plane.queues(), *([queue] if queue else [])})
    rows: list[JobRow] = []
    problem = ""
    try:
        search = Search(
            queue=queue or None,
            state=query["state"] or None,
            tags=check_tags([query["tag"].strip()] if query["tag"].strip() else []),
            args=_argument(query["arg"]) if query["arg"].strip() else {},
            since=parse_moment(query["since"]) if query["since"].strip() else None,
        )
        rows = [row for row in _find(plane, text, queues) if _fits(plane, search, row)] if text else []
        if not rows:  # the text is neither an id nor a key, so treat it as a name
            search = replace(search, name=text or None)
            rows = plane._invocations(search, PAGE + 1, query["before"] or None)
    except ValueError as error:
        problem = str(error)
    return {
        "queue_names": queues,
        "tag_names": shown_tags(plane.tags()),
        "ages": AGES | ({query["since"]: query["since"]} if query["since"] not in ("", *AGES) else {}),
        **_table(plane, rows[:PAGE]),
        "older": rows[PAGE - 1]["id"] if len(rows) > PAGE else "",
        "searched": {name: query[name] for name in SEARCHED},
        "problem": problem,
    }


def _argument(text: str) -> dict[str, bytes]:
    name, value = parse_argument(text)
    return {name: wire.pack(value)}


def _fits(plane: NamespaceStore, search: Search, row: Mapping[str, Any]) -> bool:
    """Return whether a job that was found by id or key also matches the other filters."""
    return (
        search.queue in (None, row["queue"])
        and search.state in (None, row["state"])
        and row["submitted_at"] >= (search.since or 0.0)
        and search.accepts(",".join(row["tags"]), plane.envelope(row["id"]) if search.args else None)
    )


def _find(plane: NamespaceStore, text: str, queues: list[str]) -> list[JobRow]:
    """Return the jobs that have `text` as their id, key or id prefix, newest first."""
    with contextlib.suppress(ValueError):  # a key may contain characters that are invalid in an id
        row = plane.listed(check_id(text))
        if row is not None:
            return [row]
    rows = {id: row for id in plane.keyed(check_name(text, "find"), queues) if (row := plane.listed(id))}
    for row in plane.invocations(limit=_SEARCHED):
        if len(rows) >= PAGE:
            break
        if row["id"].startswith(text):
            rows.setdefault(row["id"], row)
    return list(rows.values())


def job(plane: NamespaceStore, id: str) -> dict[str, Any]:
    """Return the content for one job's view. Raise `Refusal` (404) if the job does not exist."""
    row = plane.listed(check_id(id))
    if row is None:
        raise Refusal("not_found", f"job {id[:140]!r} not found. Check the id and the namespace.")
    return {
        "job": summarize(plane, row),
        "why": why(plane, row) if row["state"] == State.QUEUED else None,
        "needs": [(need, call_of(listed_envelope(plane, need.id))) for need in plane.needs(id)],
        "ended": row["state"] in TERMINAL,
        "requeues": origin_of(plane, id) if row["state"] in (State.FAILED, State.CANCELLED) else None,
    }


def _table(plane: NamespaceStore, rows: list[JobRow]) -> dict[str, Any]:
    """Return the jobs for a table, and the packed request that the browser sends for their latest values."""
    names = [row["id"] + suffix for row in rows if row["started_at"] for suffix in ("", ".progress")]
    question = protocol.pack({"journals": [[name, -1] for name in names], "most": 6})
    return {
        "jobs": [summarize(plane, row) for row in rows],
        "question": b64encode(question).decode() if names else "",
    }
