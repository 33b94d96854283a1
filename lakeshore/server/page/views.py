"""The content of each view of the web page. The templates escape it."""

from __future__ import annotations

import contextlib
import re
import time
from base64 import b64encode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.base.text import parse_argument, parse_moment, plural
from lakeshore.charts.columns import argument_columns
from lakeshore.charts.picture import key_html
from lakeshore.charts.plot import metrics_html, plot_html
from lakeshore.metrics.numbers import MAX_KEYS
from lakeshore.operations.comparison import Arrangement
from lakeshore.operations.find import abbreviates, completed, stored_members
from lakeshore.operations.gpus import GpuState, gpu_states, gpu_wait
from lakeshore.operations.members import Members
from lakeshore.operations.metrics import status_of
from lakeshore.operations.ownership import typed_key
from lakeshore.operations.scores import metrics_text, progress_text, scores_of
from lakeshore.operations.shown_workers import shown_workers
from lakeshore.operations.space import largest_table, space_text
from lakeshore.operations.status import origin_of
from lakeshore.operations.summary import (
    JobSummary,
    call_of,
    listed_envelope,
    shown_tags,
    source_beside,
    summarize,
    summarize_queues,
)
from lakeshore.operations.why import why, with_position
from lakeshore.planes import protocol
from lakeshore.planes.contract import JobRow, check_id, check_name, check_tags
from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.search import Search
from lakeshore.planes.space import Space
from lakeshore.planes.workers import absence, is_gone
from lakeshore.server.http import Refusal, existing
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.states import TERMINAL, State

RECENT: Final = 15
PAGE: Final = 50
SWEEP_JOBS: Final = 5000
"""The maximum number of jobs of a sweep that are compared."""
SEARCHED: Final = ("find", "tag", "arg", "owner", "queue", "state", "since")
"""The fields of the search form."""
ARRANGED: Final = ("metric", "by", "sort", "hide", "rank")
"""The fields that arrange a comparison."""
AGES: Final = {"1h": "last hour", "1d": "last day", "7d": "last 7 days", "30d": "last 30 days"}
_SEARCHED: Final = 5000
"""Number of recent jobs that are searched for an id prefix."""
_MOST_WITHOUT_GPU: Final = 12
_MOST_FOLLOWED: Final = 24
"""For how many jobs the yielded values are read. `Followed` keeps twice as many readers."""
_READ_SECONDS: Final = 0.05


def overview(plane: NamespaceStore, space: Space) -> dict[str, Any]:
    """Return the activity, the queues, schedules and workers, the newest jobs and the store's size."""
    newest = plane.invocations(limit=RECENT)
    activity = activity_of(plane, {row["id"] for row in newest})
    return {
        "activity": activity,
        "queues": summarize_queues(plane, plane.job_counts.get().value),
        "schedules": [(each, each.last_id and plane.listed(each.last_id)) for each in plane.schedules()],
        "workers": [worker for worker in shown_workers(plane) if not is_gone(worker)],
        "store_size": space_text(space),
        "largest": largest_table(plane, space),
        **_table(plane, newest, also=activity.jobs),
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
            owner=query["owner"].strip() or None,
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
    owners = {count.owner for count in plane.owner_counts()} | {row.get("owner") for row in rows}
    return {
        "owner_names": sorted(filter(None, owners)),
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
        and search.owner in (None, row.get("owner"))
        and search.state in (None, row["state"])
        and row["submitted_at"] >= (search.since or 0.0)
        and search.accepts(",".join(row["tags"]), plane.envelope(row["id"]) if search.args else None)
    )


def _find(plane: NamespaceStore, text: str, queues: list[str]) -> list[JobRow]:
    """Return the jobs that have `text` as their key, their id, or its start or end, newest first."""
    with contextlib.suppress(ValueError):  # a key may contain characters that are invalid in an id
        row = plane.listed(check_id(text))
        if row is not None:
            return [row]
    rows = {id: row for id in plane.keyed(check_name(text, "find"), queues) if (row := plane.listed(id))}
    for row in plane.invocations(limit=_SEARCHED):
        if len(rows) >= PAGE:
            break
        if row["id"].startswith(text) or abbreviates(text, row["id"]) or typed_key(row) == text:
            rows.setdefault(row["id"], row)
    return list(rows.values())


def job(plane: NamespaceStore, id: str) -> dict[str, Any]:
    """Return the content for one job's view. Raise `Refusal` (404) if the job does not exist."""
    row = _row_of(plane, id)
    summary, envelope = summarize(plane, row), listed_envelope(plane, id)
    measured = plane.followed.measured(row)
    progress = None if row["state"] in (State.QUEUED, State.SUCCEEDED) else measured.progress
    if progress is not None and row["state"] != State.RUNNING:
        progress = replace(progress, left=None, is_captured=True)  # no remaining time is estimated
    can_run_again = row["state"] in (State.FAILED, State.CANCELLED)
    return {
        "job": summary,
        "why": with_position(plane, row, why(plane, row)) if row["state"] == State.QUEUED else None,
        "needs": [(need, call_of(listed_envelope(plane, need.id))) for need in plane.needs(id)],
        "ended": row["state"] in TERMINAL,
        "requeues": plane.listed(origin_of(plane, id)) if can_run_again else None,
        "usage": summary.usage_text(measured.usage),
        "progress": progress,
        "progress_text": progress and progress_text(progress, summary.run_time),
        "plots": metrics_html(measured.curves, most=MAX_KEYS),
        "metrics": scores_of(measured.curves, measured.goals),
        "is_behind": measured.is_behind,
        "arguments": {} if envelope is None else argument_columns(envelope.arguments()),
        "function_source": source_beside(envelope and envelope.fn.get("source"), summary.origin.source),
        "outputs": plane.followed.outputs(row, envelope),
    }


def comparison(plane: NamespaceStore, query: Mapping[str, str]) -> dict[str, Any]:
    """Return the content for a comparison of the listed jobs, or of one job's sweep or its cell's runs."""
    for id in filter(None, (query["sweep"], query["runs"])):
        plane.check_readable(id)
    if query["sweep"]:
        row = _row_of(plane, query["sweep"])
        if (members := Members.of(listed_envelope(plane, row["id"]))) is None:
            raise Refusal(
                "not_found",
                f"job {row['id']!r} is not part of a sweep. Select the jobs that you want to compare.",
            )
        first = replace(members, size=min(members.size, SWEEP_JOBS))
        whole = completed(plane, members).with_reused()
        ids = stored_members(plane, first, row["queue"]) if members.key else whole[:SWEEP_JOBS]
        title = f"Sweep of {members.name or 'several functions'}"
        title += f" (the first {SWEEP_JOBS:,} jobs)" if len(whole) > SWEEP_JOBS else ""
    elif query["runs"]:
        runs = plane.followed.runs(_row_of(plane, query["runs"])["id"])
        if runs is None:
            raise Refusal(
                "not_found",
                f"job {query['runs']!r} was not submitted by a cell. Select the jobs to compare.",
            )
        ids, title = runs.ids, runs.title
    else:
        ids = list(dict.fromkeys(query["compare"].split()))
        title = f"Comparison of {len(ids)} {plural(len(ids), 'job')}"
    # The readers keep what they have read, also of a job that is no longer shared.
    private = plane.private_among(ids)
    if private:
        ids = [id for id in ids if id not in private]
        title += f", without {len(private)} private {plural(len(private), 'job')}"
    hidden = frozenset(map(int, re.findall("[0-9]{1,6}", query["hide"])))
    wanted = Arrangement(query["metric"], query["by"], query["sort"], hidden, query["rank"])
    compared = plane.followed.compared(ids, wanted)
    curves = compared.effects or list(compared.curves.values())
    return {
        "title": title,
        "compared": compared,
        "plot": plot_html(
            compared.shown.metric, curves, legend=len(compared.effects) > 1, better=compared.goal
        ),
        "key_html": key_html,
        "toggled": lambda number: " ".join(map(str, sorted(hidden ^ {number}))),
        "has_errors": any(run.error for run in compared.runs),
        "arranged": {name: query[name] for name in ("compare", "sweep", "runs", *ARRANGED)},
    }


def _row_of(plane: NamespaceStore, id: str) -> JobRow:
    return existing(plane.listed(id), id)


def _table(plane: NamespaceStore, rows: list[JobRow], also: Iterable[str] = ()) -> dict[str, Any]:
    """Return the jobs for a table, and the packed request that the browser sends for their latest values.

    The request includes the jobs in `also`.
    """
    names = dict.fromkeys([*(row["id"] for row in rows if row["started_at"]), *also])
    question = protocol.pack({"journals": [[name, -1] for name in names], "most": 6})
    return {
        "jobs": [summarize(plane, row) for row in rows],
        "latest": {row["id"]: _reported(plane, row) for row in rows if row["started_at"]},
        "question": b64encode(question).decode() if names else "",
    }


def _reported(plane: NamespaceStore, row: JobRow) -> str:
    """Return a job's progress and its logged or captured metrics. The browser adds its last yielded value."""
    status = status_of(plane, row["id"])
    progress = status.progress if row["state"] == State.RUNNING else None
    texts = (
        "" if progress is None else progress_text(replace(progress, note=None)),
        metrics_text(status.curves),
    )
    return " · ".join(filter(None, texts))


class RunningJob(NamedTuple):
    """A running job, with its progress as a fraction and as text, and its latest metrics."""

    summary: JobSummary
    fraction: float | None
    progress: str
    metrics: str

    @property
    def absence(self) -> str | None:
        """What has become of the job's worker, or None if it is present."""
        return self.summary.problem if absence(self.summary.row, time.time()) else None


class Activity(NamedTuple):
    """The current use of a namespace.

    Attributes
    ----------
    gpus : list of GpuState
        The GPUs of all workers.
    jobs : dict
        The running jobs that are shown, by id.
    others : list of str
        The ids of those that have no GPU.
    n_unlisted : int
        The number of running jobs that are not shown.
    owners : list of OwnerCount
        The counts of unfinished jobs. The list is empty unless one of these jobs has an owner.
    """

    gpus: list[GpuState]
    jobs: dict[str, RunningJob]
    others: list[str]
    n_unlisted: int
    owners: list[OwnerCount]


def activity_of(plane: NamespaceStore, listed: Collection[str]) -> Activity:
    """Return the current activity. `listed` has the ids of the jobs that the overview shows anyway."""
    gpus, counts = gpu_states(plane), plane.owner_counts()
    has_owners = any(count.owner for count in counts)
    on_gpus = {id for gpu in gpus for id in gpu.jobs}
    newest = plane.invocations(state=State.RUNNING, limit=len(on_gpus) + _MOST_WITHOUT_GPU)
    rows = {row["id"]: row for row in newest}
    others = [id for id in rows if id not in on_gpus][:_MOST_WITHOUT_GPU]
    if not gpus and not has_owners and all(id in listed for id in others):
        others = []
    jobs: dict[str, RunningJob] = {}
    for id in (*sorted(on_gpus), *others):
        if (row := rows.get(id) or plane.listed(id)) is not None:
            follows, may_await_gpus = len(jobs) < _MOST_FOLLOWED, bool(gpus) and id not in on_gpus
            jobs[id] = _running(plane, row, follows=follows, may_await_gpus=may_await_gpus)
    n_running = sum(count.running for count in counts)
    owners = sorted(counts, key=lambda count: (count.owner is None, count.owner or "", count.queue))
    return Activity(gpus, jobs, others, max(0, n_running - len(jobs)), owners if has_owners else [])


def _running(plane: NamespaceStore, row: JobRow, *, follows: bool, may_await_gpus: bool) -> RunningJob:
    summary, status = summarize(plane, row), status_of(plane, row["id"])
    metrics, progress = metrics_text(status.curves), status.progress
    if follows and (progress is None or progress.is_captured):  # the job may yield its progress
        measured = plane.followed.measured(row, _READ_SECONDS)
        progress = progress if measured.is_behind else measured.progress
    waiting = status.waiting or (gpu_wait(plane, row) if may_await_gpus else None)
    if waiting or progress is None:
        return RunningJob(summary, None, waiting or "", metrics)
    text = progress_text(replace(progress, note=None), summary.run_time)
    return RunningJob(summary, progress.fraction, text, metrics)
