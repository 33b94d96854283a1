"""The store's methods for the rules that decide when jobs start: dependencies, limits and schedules."""

from __future__ import annotations

import itertools
import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import asdict, fields, replace
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore.errors import DispatchError, UnknownInvocation
from lakeshore.ids import new_id
from lakeshore.planes.contract import Need, Submission
from lakeshore.planes.limits import MOST_NAMES, Limits, NameLimits
from lakeshore.planes.schedules import LATE_SECONDS, MOST_MISSED, Schedule, submissions_for, times
from lakeshore.planes.store.content import StoreWithContent
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.store.sentinels import IN_TURN, WAITING
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import content_in

if TYPE_CHECKING:
    from lakeshore.planes.store.base import StoreBase

_log = logging.getLogger("lakeshore")
_ENDINGS: Final = {State.FAILED: "failed", State.CANCELLED: "was cancelled"}


class RuleStore(StoreWithContent):
    """The part of a store that handles dependencies, limits and schedules."""

    def _read_needs(self, inv_id: str) -> list[Need]:
        params = {"ns": self._ns, "id": inv_id}
        rows = self._read(lambda tx: tx.rows("needs", params))
        return [Need(row.needs, row.state, bool(row.any_ending)) for row in rows]

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        params = {"ns": self._ns, "queue": queue}
        rows = self._read(lambda tx: tx.rows("queue_limits", params))
        names: dict[str, dict[str, NameLimits]] = {}
        for row in self._read(lambda tx: tx.rows("name_limits", params)):
            names.setdefault(row.queue, {})[row.name] = NameLimits(row.running, row.per_minute)
        return {
            row.queue: Limits(row.running, row.per_minute, bool(row.paused), names.get(row.queue, {}))
            for row in rows
        }

    def _set_limits(self, queue: str, limits: Limits) -> None:
        changes = {"running": limits.running, "per_minute": limits.per_minute, "paused": limits.paused}
        self.change_limits(queue, changes)

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        self.change_limits(queue, asdict(limits), name)

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        params = {"ns": self._ns, "queue": queue, "name": name}

        def work(tx: Transaction) -> None:
            tx.rows("lock_limit", params)  # blocks other changes to these limits until the commit
            if name is None:
                before = tx.rows("queue_limit", params)[0]._asdict()
                paused = int(changes.get("paused", before["paused"]))
                tx.rows("set_limit", {**params, **before, **changes, "paused": paused})
            else:
                _change_name_limits(tx, params, changes)
            tx.rows("drop_empty_limit", params)
            tx.notify(self._queue_topic(queue))

        self._write(work)

    def schedules(self) -> list[Schedule]:
        """Return all schedules, sorted by name."""
        rows = self._read(lambda tx: tx.rows("schedules", {"ns": self._ns}))
        return [schedule_from_row(row) for row in rows]

    def _set_schedule(self, schedule: Schedule) -> float:
        next_at = self._first_time(schedule)

        def work(tx: Transaction) -> None:
            tx.rows("put_schedule", schedule_columns(self._ns, schedule, next_at))
            self._record_content(tx, schedule)

        self._write(work)
        return next_at

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        next_at = self._first_time(schedule)
        row = schedule_columns(self._ns, schedule, next_at)

        def work(tx: Transaction) -> float | None:
            if expected is None:
                is_stored = tx.update("add_schedule", row)
            elif is_stored := tx.update("lock_schedule", {**row, "envelope": expected}):
                tx.rows("put_schedule", row)
            if not is_stored:
                return None
            self._record_content(tx, schedule)
            return next_at

        return self._write(work)

    def _first_time(self, schedule: Schedule) -> float:
        """Return the first scheduled time after now, by the store's clock."""
        return next(times(schedule.cron, schedule.tz, self._now()))

    def _record_content(self, tx: Transaction, schedule: Schedule) -> None:
        """Record the content that a schedule uses, and release the content that it used before."""
        names = content_in(schedule.envelope)
        self.content_store.record_use(tx, "schedule", schedule.name, names)
        use = {"ns": self._ns, "kind": "schedule", "owner": schedule.name}
        earlier = {row.name for row in tx.rows("used_by", use)}.difference(names)
        tx.run_many("drop_use", [{**use, "name": name} for name in earlier])

    def _pause_schedule(self, name: str, paused: bool) -> bool:
        params = {"ns": self._ns, "name": name}
        if paused:
            return bool(self._write(lambda tx: tx.update("pause_schedule", params)))

        def resume(tx: Transaction) -> bool:
            while rows := tx.rows("schedule_times", params):
                cron, tz = rows[0].cron, rows[0].tz
                next_at = next(times(cron, tz, self._now()))
                if tx.update("resume_schedule", {**params, "cron": cron, "tz": tz, "next_at": next_at}):
                    return True
            return False

        return self._write(resume)

    def _remove_schedule(self, name: str) -> bool:
        params = {"ns": self._ns, "name": name}
        return bool(self._write(lambda tx: tx.update("drop_schedule", params)))

    def submit_due(self) -> float:
        """Submit the jobs of schedules that are due. See `BasePlane.submit_due`."""
        stranded = self._read(lambda tx: tx.rows("stranded", {"ns": self._ns}))
        if stranded:
            ended = list({row.needs: State(row.state) for row in stranded}.items())
            self._write(lambda tx: self._after_finish(tx, ended))
        return submit_due(self, self._ns, self._now())

    def _after_finish(self, tx: Transaction, ended: list[tuple[str, State]]) -> bool:
        """Start the dependents of finished jobs, and wake the workers of queues with limits.

        Returns whether any queue has limits.
        """
        found = tx.rows("has_followers", {})[0]
        if found.has_dependencies:
            self._notify_affected(tx, end_dependents(tx, self._ns, ended, self._now()))
        if found.has_limits:
            for id, _ in ended:
                tx.notify(self._queue_topic(tx.rows("place", {"ns": self._ns, "id": id})[0].queue))
        if found.has_names:
            tx.run_many("drop_ended_name", [{"ns": self._ns, "id": id} for id, _ in ended])
        return bool(found.has_limits)

    def _notify_affected(self, tx: Transaction, affected: Affected) -> None:
        """Notify the workers of dependents that may start, and the readers of dependents that failed."""
        tx.notify(*map(self._queue_topic, affected.queues))
        for id in affected.failed:
            tx.notify(*self._end_topics(id))


def _change_name_limits(tx: Transaction, params: dict[str, Any], changes: Mapping[str, Any]) -> None:
    name, queue = params["name"], params["queue"]
    names = {row.name: NameLimits(row.running, row.per_minute) for row in tx.rows("name_limits", params)}
    limits = replace(names.pop(name, NameLimits()), **changes)
    tx.rows("drop_job_names", {**params, "name": ""})  # the next claim reads these names again
    if limits == NameLimits():
        for statement in ("unhold_all", "drop_job_names", "drop_name_limit"):
            tx.rows(statement, params)
    elif len(names) < MOST_NAMES:
        tx.rows("set_name_limit", {**params, **asdict(limits)})
    else:
        raise ValueError(
            f"cannot set limits for the job name {name!r}: queue {queue!r} already has limits for "
            f"{MOST_NAMES:,} job names, which is the maximum. Remove the limits for another name first."
        )


def schedule_from_row(row: Row) -> Schedule:
    """Reverse `schedule_columns`."""
    tags = tuple(row.tags.split(",")) if row.tags else ()
    row = row._replace(overlap=bool(row.overlap), paused=bool(row.paused), tags=tags)
    return Schedule(**row._asdict())


def schedule_columns(ns: str, schedule: Schedule, next_at: float) -> dict[str, Any]:
    """Return the columns of a schedule, as statement parameters."""
    return {field.name: getattr(schedule, field.name) for field in fields(schedule)} | {
        "ns": ns,
        "overlap": int(schedule.overlap),
        "paused": int(schedule.paused),
        "next_at": next_at,
        "tags": ",".join(schedule.tags),
    }


def submit_due(store: StoreBase, ns: str, now: float) -> float:
    """Submit the jobs that are due. Return the seconds until the next scheduled time, or infinity.

    A schedule that fails, for example because this machine lacks its time zone, does not block the others.
    """
    next_at = store._read(lambda tx: tx.rows("next_schedule", {"ns": ns}))[0].next_at
    if next_at is None:
        return math.inf
    if next_at > now:
        return float(next_at - now)
    coming = [math.inf]
    for schedule in store.schedules():
        if schedule.paused:
            continue
        try:
            is_due = schedule.next_at <= now
            coming.append(_submit(store, ns, schedule, now) if is_due else schedule.next_at)
        except ValueError as error:
            _warn_once(schedule.name, str(error))
    return max(0.0, min(coming) - now)


@cache
def _warn_once(name: str, reason: str) -> None:
    _log.warning("schedule %r cannot submit jobs from this process: %s", name, reason)


def _submit(store: StoreBase, ns: str, schedule: Schedule, now: float) -> float:
    """Submit the due jobs of one schedule, advance the schedule, and return its next time."""
    due = [schedule.next_at]
    if schedule.missed == "all":
        coming = itertools.islice(times(schedule.cron, schedule.tz, schedule.next_at), MOST_MISSED - 1)
        due += itertools.takewhile(lambda at: at <= now, coming)
    elif schedule.missed == "skip" and schedule.next_at < now - LATE_SECONDS:
        recent = next(times(schedule.cron, schedule.tz, now - LATE_SECONDS))
        due = [recent] if recent <= now else []
    next_at = next(times(schedule.cron, schedule.tz, now))

    def work(tx: Transaction) -> float:
        if not tx.update("lock_schedule", {"ns": ns, "name": schedule.name, "envelope": schedule.envelope}):
            return now  # it was replaced or removed since it was read
        jobs = due
        if not schedule.overlap and schedule.last_id is not None:
            last = tx.rows("needed", {"ns": ns, "id": schedule.last_id})
            jobs = [] if last and last[0].state not in TERMINAL else due
        ids = [new_id() for _ in jobs]
        moved = {"ns": ns, "name": schedule.name, "due": schedule.next_at, "next_at": next_at}
        if tx.update("take_schedule", {**moved, "last_id": ids[-1] if ids else None}) and ids:
            submissions = []
            for index, id in enumerate(ids):
                job, *notices = submissions_for(schedule, id)
                before = (ids[index - 1],) if index and not schedule.overlap else ()
                # If a dependency was deleted, let the job fail later. An error here would stop all schedules.
                after = tuple(needs for needs in job.after if tx.rows("needed", {"ns": ns, "id": needs}))
                submissions += [replace(job, after=after, after_any=before), *notices]
            store._insert_jobs(tx, schedule.queue, submissions, in_turn=set(ids))
        return next_at

    return store._write(work)


# Dependencies between jobs: start a job when its dependencies succeed, and fail it when one does not. A
# waiting job is queued with a `not_before` in the year 10000, so claims do not need to know about
# dependencies. Everything here runs in the transaction of the submit or the completion that causes it.


class Affected(NamedTuple):
    """The effects of finished jobs on their dependents.

    Attributes
    ----------
    queues : set of str
        The queues of dependents that may be able to start.
    failed : list of str
        The ids of dependents that failed.
    """

    queues: set[str]
    failed: list[str]


def add_dependencies(
    tx: Transaction, ns: str, jobs: Iterable[Submission], in_turn: Collection[str], now: float
) -> Affected:
    """Record the dependencies of new jobs, and start or fail the jobs whose dependencies have finished.

    `in_turn` is as for `StoreBase._insert_jobs`.

    Raises
    ------
    UnknownInvocation
        If a dependency does not exist.
    """
    edges: list[dict[str, Any]] = []
    for job in jobs:
        kinds = dict.fromkeys(job.after_any, IN_TURN if job.id in in_turn else 1) | dict.fromkeys(
            job.after, 0
        )
        edges += [
            {"ns": ns, "id": job.id, "needs": needs, "any_ending": kind, "delay": job.delay}
            for needs, kind in kinds.items()
        ]
    states = {}
    for needs in sorted({edge["needs"] for edge in edges}):
        found = tx.rows("needed", {"ns": ns, "id": needs})
        if not found:
            raise UnknownInvocation(
                f"submit: dependency {needs!r} not found in namespace {ns!r}. Check the id. A dependency "
                "must be submitted before the jobs that depend on it, or in the same submit_many call."
            )
        states[needs] = State(found[0].state)
    tx.run_many("add_dependency", edges)
    ended = {id: state for id, state in states.items() if state in TERMINAL}
    return end_dependents(tx, ns, ended.items(), now, earlier=ended)


def end_dependents(
    tx: Transaction, ns: str, ended: Iterable[tuple[str, State]], now: float, *, earlier: Container[str] = ()
) -> Affected:
    """Start the dependents whose last dependency is in `ended`, and fail those whose dependency failed.

    The jobs in `earlier` ended before this transaction, and have already passed on their turn in a schedule.
    """
    affected = Affected(set(), [])
    todo = deque(ended)
    closed: list[dict[str, Any]] = []
    while todo:
        id, state = todo.popleft()
        succeeded, failing = state is State.SUCCEEDED, []
        if not succeeded and id not in earlier:
            _pass_turn(tx, ns, id)
        for dependent in tx.rows("dependents", {"ns": ns, "id": id}):
            if succeeded or dependent.any_ending:
                closed.append({"ns": ns, "id": dependent.id, "needs": id, "now": now})
                if dependent.is_waiting:
                    affected.queues.add(dependent.queue)
            elif dependent.is_waiting:
                failing.append(dependent.id)
        if failing:
            error = f"DependencyFailed: it waited for job {id}, which {_ENDINGS[state]}"
            rows = [{"ns": ns, "id": waiter, "error": error, "now": now} for waiter in failing]
            tx.run_many("fail_dependent", rows)
            todo += [(waiter, State.FAILED) for waiter in failing]
            affected.failed.extend(failing)
    if closed:
        tx.run_many("close_dependency", closed)
        tx.run_many("start_waiting", list({row["id"]: row for row in closed}.values()))
    return affected


def _pass_turn(tx: Transaction, ns: str, id: str) -> None:
    """Make the later jobs of a schedule wait for the earlier ones, if job `id` finished out of turn."""
    for edge in tx.rows("open_turns", {"ns": ns, "id": id}):
        if any(job.state not in TERMINAL for job in tx.rows("needed", {"ns": ns, "id": edge.needs})):
            turn = {"ns": ns, "id": id, "needs": edge.needs}
            tx.rows("pass_turn", turn)
            tx.rows("pass_last_turn", turn)


def requeue_dependents(tx: Transaction, ns: str, id: str, requeue_row: Callable[[str], object]) -> None:
    """Restore the dependencies of a requeued job, and requeue the dependents that failed because of it.

    Queued jobs that depend on any of these jobs through `after_any`, such as notifications, wait again.

    Raises
    ------
    DispatchError
        If one of the job's dependencies has failed, was cancelled or was deleted.
    """
    rows = tx.rows("needs", {"ns": ns, "id": id})
    open_needs = {row.needs: row.state for row in rows if row.open}
    for needs, state in open_needs.items():
        if _blocks(state):
            problem = (
                "was deleted. Submit the call again as a new job instead"
                if state is None
                else (
                    f"{_ENDINGS[state]}. Requeue the dependency instead; that also requeues the jobs that "
                    "failed because of it"
                )
            )
            raise DispatchError(f"requeue: job {id!r} depends on {needs!r}, which {problem}.")
    if open_needs:
        tx.rows("wait_again", {"ns": ns, "id": id, "not_before": WAITING})
    todo = deque([id])
    while todo:
        each = todo.popleft()
        for dependent in tx.rows("followers", {"ns": ns, "id": each}):
            edge = {"ns": ns, "id": dependent.id, "needs": each, "not_before": WAITING}
            tx.rows("reopen_dependency", edge)  # the earlier completion does not count
            if dependent.never_started and not _is_blocked(tx, edge):
                requeue_row(dependent.id)
                todo.append(dependent.id)
            tx.rows("wait_again", edge)


def _blocks(state: str | None) -> bool:
    """Return whether a dependency in this state (None if deleted) cannot succeed without a requeue."""
    return state is None or state in _ENDINGS


def _is_blocked(tx: Transaction, edge: dict[str, Any]) -> bool:
    """Return whether a job has a blocking dependency other than the one in `edge`.

    The search widens from that edge, so requeuing the n dependencies of a job reads O(n log n) rows in any
    order.
    """
    n = 4
    while True:
        rows = tx.rows("needs_around", {**edge, "n": n})
        if any(row.open and _blocks(row.state) for row in rows):
            return True
        if len(rows) < n:
            return False
        n *= 4
