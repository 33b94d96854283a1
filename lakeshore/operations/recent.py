"""Follow the recent jobs of one notebook. Any kernel can find them by their recorded origin."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.metrics.numbers import Metric, Progress
from lakeshore.operations.find import MAX_ROWS, completed, stored_members
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import own_jobs
from lakeshore.operations.status import changed_rows
from lakeshore.operations.summary import call_of, outlined, run_time
from lakeshore.operations.sweep import Sweep
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.workers import problem_of
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import Origin

SHOWN: Final = 10
"""The number of submissions that are followed."""
SEARCHED_JOBS, SEARCHED_BYTES = 1000, 32 * 1024 * 1024
"""Limits for the envelopes that one search reads. A sweep needs only one."""
_FIRST_PAGE, _PAGE = 50, 500
_FINISHED_EVERY: Final = 5
"""Finished jobs are checked in every fifth read, because they change only if they are requeued or pruned."""
_ORDER: Final = (State.RUNNING, State.QUEUED, State.FAILED, State.CANCELLED, State.SUCCEEDED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Submission:
    """What one cell submitted: a job or a sweep.

    Attributes
    ----------
    key : str
        Identifies the submission: the job's id, or the first id that was reserved for the sweep.
    rows : list of mapping
        The rows of the jobs that still exist, without their results.
    keeps_variables : bool
        Whether this is a single job that runs a cell and stores its variables.
    metrics, progress
        The latest numbers and the progress of a single job.
    """

    key: str
    title: str
    origin: Origin
    is_sweep: bool
    keeps_variables: bool
    rows: list[Mapping[str, Any]] = field(default_factory=list)
    metrics: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None

    @property
    def counts(self) -> dict[str, int]:
        """The number of jobs in each state that occurs, with the most urgent state first."""
        counts = Counter(row["state"] for row in self.rows)
        return {str(state): counts[state] for state in _ORDER if counts[state]}

    @property
    def state(self) -> str:
        """The most urgent state of the jobs, or ``"finished"`` if all have finished but in different ways."""
        first, *others = self.counts
        return "finished" if others and first in TERMINAL else first

    @property
    def unfinished(self) -> list[str]:
        """The ids of the queued and running jobs."""
        return [row["id"] for row in self.rows if row["state"] not in TERMINAL]

    @property
    def can_load(self) -> bool:
        """Whether the job has finished after it started a cell that stores variables."""
        return self.keeps_variables and not self.unfinished and self.rows[0]["started_at"] is not None

    @property
    def problem(self) -> str:
        """The first error of a failed job, or the reason why a running job makes no progress."""
        rows = (row for row in self.rows if row["state"] in (State.FAILED, State.RUNNING))
        return next((text for row in rows if (text := _problem(row))), "")

    @property
    def submitted_at(self) -> float:
        """When the first job was submitted."""
        return float(min(row["submitted_at"] for row in self.rows))

    def seconds(self, now: float) -> float | None:
        """Return the time from the first start to the last finish or until now. None if no job has run."""
        spans = [(row["started_at"], ran) for row in self.rows if (ran := run_time(row, now)) is not None]
        return max(at + ran for at, ran in spans) - min(at for at, _ in spans) if spans else None


def _problem(row: Mapping[str, Any]) -> str | None:
    # A running job keeps the error of its previous attempt.
    return problem_of(row if row["state"] == State.FAILED else {**row, "error": None})


@dataclass(frozen=True, slots=True)
class Listing:
    """The recent submissions of a notebook, newest first.

    Attributes
    ----------
    is_own : bool
        False if the notebook has no jobs. The submissions are then the newest ones on the plane.
    searched : int or None
        The number of jobs that were searched, if the search stopped at a limit.
    """

    submissions: list[Submission]
    is_own: bool
    searched: int | None


class _Found(NamedTuple):
    """A submission without its rows, the ids of its jobs, and when its newest job was submitted."""

    submission: Submission
    ids: list[str]
    at: float


class RecentJobs:
    """Reads the recent submissions of a notebook. After the first read, only changes are requested.

    Parameters
    ----------
    notebook : str or None
        The notebook's path. If it is unknown, the jobs submitted from `folder` without a notebook are used.
    """

    def __init__(self, plane: Plane, notebook: str | None, folder: str | None) -> None:
        self._plane, self._notebook, self._folder = plane, notebook, folder
        self._own: dict[str, _Found] = {}
        self._others: dict[str, _Found] = {}
        self._listed: set[str] = set()
        """The newest jobs at the last search. The next search stops at the page that has one of them."""
        self._tags: dict[str, list[str] | None] = {}
        self._searched: int | None = None
        self._rows: dict[str, tuple[int, JobRow | None]] = {}
        self._singles = Sweep(plane, [])
        self._n_reads = 0

    def read(self) -> Listing:
        """Return the current state. Raise `NotSupported` if a control plane is too old to list jobs."""
        self._search()
        followed = list((self._own or self._others).values())
        self._read_rows([id for each in followed for id in each.ids])
        self._read_values([each.ids[0] for each in followed if not each.submission.is_sweep])
        submissions = [self._current(each.submission, each.ids) for each in followed]
        return Listing([each for each in submissions if each.rows], bool(self._own), self._searched)

    def _search(self) -> None:
        """Find the submissions that are new since the last search."""
        own: dict[str, _Found] = {}
        others: dict[str, _Found] = {}
        placed = {id for each in (*self._own.values(), *self._others.values()) for id in each.ids}
        newest = self._plane.invocations(limit=_FIRST_PAGE, **own_jobs(self._plane))
        for row, envelope in self._envelopes(self._new_rows(newest), placed):
            members = Members.of(envelope)
            submission = _submission(row["id"], envelope, members)
            found = own if submission.origin.is_from(self._notebook, self._folder) else others
            ids = [row["id"]] if members is None else members.ids()
            if members is not None and members.key and len(found) < SHOWN:
                ids = stored_members(self._plane, members, row["queue"])
            placed.update(ids)
            if members is not None and not members.key and len(found) < SHOWN:
                ids = completed(self._plane, members).with_reused()  # those keep their own row too
            if len(found) < SHOWN:
                found.setdefault(submission.key, _Found(submission, ids, row["submitted_at"]))
            if len(own) == SHOWN:
                self._searched = None
                break
        self._listed = {row["id"] for row in newest}
        # Renaming a job does not change the version of its row.
        self._tags = {row["id"]: row.get("tags") for row in newest}
        self._own, self._others = _newest(self._own | own), _newest(self._others | others)

    def _new_rows(self, page: list[JobRow]) -> Iterator[tuple[int, JobRow]]:
        """Yield the jobs that the last search did not see, each with the number of newer jobs."""
        n_rows, limit = 0, _FIRST_PAGE
        while True:
            # Concurrent submits may become visible out of order, so a new job can follow a listed one.
            seen = [n for n, row in enumerate(page) if row["id"] in self._listed]
            rows = enumerate(page[: seen[-1]] if seen else page, n_rows)
            yield from ((n, row) for n, row in rows if row["id"] not in self._listed)
            n_rows += len(page)
            if seen or len(page) < limit:
                return
            if n_rows >= MAX_ROWS:
                self._searched = n_rows
                return
            limit = _PAGE
            page = self._plane.invocations(limit=limit, before=page[-1]["id"], **own_jobs(self._plane))

    def _envelopes(
        self, rows: Iterator[tuple[int, JobRow]], placed: set[str]
    ) -> Iterator[tuple[JobRow, wire.Envelope | None]]:
        """Yield each job that is not in `placed` with its envelope, up to the limits of a search."""
        n_jobs = n_bytes = 0
        size = 1
        while True:
            batch = dict(islice(_unplaced(rows, placed), size))
            if not batch:
                return
            if n_jobs >= SEARCHED_JOBS or n_bytes >= SEARCHED_BYTES:
                self._searched = min(batch)
                return
            read = dict(changed_rows(self._plane, {row["id"]: None for row in batch.values()}))
            size = min(2 * size, 128)
            for row in batch.values():
                whole = read[row["id"]][1]  # None if the job has just been pruned
                data = b"" if whole is None else whole.get("envelope") or b""
                n_jobs, n_bytes = n_jobs + 1, n_bytes + len(data)
                if row["id"] in placed:  # the batch had several jobs of one sweep
                    size = 1
                else:
                    yield row, outlined(data)

    def _read_rows(self, ids: list[str]) -> None:
        self._rows = {id: self._rows.get(id, (-1, None)) for id in ids}
        versions: dict[str, int | None] = {}
        for id, (version, row) in self._rows.items():
            if row is not None and row["state"] == State.RUNNING:
                versions[id] = -1  # a heartbeat extends the lease without changing the version
            elif row is None or row["state"] == State.QUEUED or self._n_reads % _FINISHED_EVERY == 0:
                versions[id] = version
        self._n_reads += 1
        for id, (version, row) in changed_rows(self._plane, versions):
            if row is not None:
                row.pop("result", None)
            self._rows[id] = version, row

    def _read_values(self, ids: list[str]) -> None:
        jobs = self._singles.jobs
        for id in jobs.keys() - set(ids):
            del jobs[id]
        requeued = [id for id, job in jobs.items() if job.is_complete and job.mark != self._rows[id][0]]
        self._singles.follow_again([*requeued, *(id for id in ids if id not in jobs)])
        self._singles.poll()

    def _current(self, submission: Submission, ids: list[str]) -> Submission:
        rows: list[Mapping[str, Any]] = [row for id in ids if (row := self._rows[id][1]) is not None]
        if submission.is_sweep:
            return replace(submission, rows=rows)
        job = self._singles.jobs[submission.key]
        if job.row is not None and job.id in self._tags:
            job.row["tags"] = self._tags[job.id]
        title = submission.title
        if job.title != job.name:
            title = job.title + (title.removeprefix(job.name) if job.name else "")
        return replace(submission, title=title, rows=rows, metrics=dict(job.metrics), progress=job.progress)


def _unplaced(rows: Iterator[tuple[int, JobRow]], placed: set[str]) -> Iterator[tuple[int, JobRow]]:
    return (each for each in rows if each[1]["id"] not in placed and not kernel_of(each[1]["queue"]))


def _newest(found: dict[str, _Found]) -> dict[str, _Found]:
    return dict(sorted(found.items(), key=lambda item: (item[1].at, item[0]), reverse=True)[:SHOWN])


def _submission(id: str, envelope: wire.Envelope | None, members: Members | None) -> Submission:
    origin = Origin() if envelope is None else Origin.of(envelope)
    is_cell = envelope is not None and ("keep" in envelope.cfg or "process" in envelope.cfg)
    return Submission(
        key=id if members is None else members.first,
        title=(call_of(envelope) or "payload") if members is None else members.name or "sweep",
        origin=origin,
        is_sweep=members is not None,
        keeps_variables=is_cell and members is None,
    )
