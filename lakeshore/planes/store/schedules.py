"""Schedules in a store. Each scheduled time creates one job, however many workers and servers run."""

from __future__ import annotations

import itertools
import logging
import math
from dataclasses import fields, replace
from functools import cache
from typing import TYPE_CHECKING, Any

from lakeshore.ids import new_id
from lakeshore.planes.schedules import LATE_SECONDS, MOST_MISSED, Schedule, submissions_for, times
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.states import TERMINAL

if TYPE_CHECKING:
    from lakeshore.planes.store.base import StoreBase

_log = logging.getLogger("lakeshore")


def from_row(row: Row) -> Schedule:
    """Reverse `columns`."""
    tags = tuple(row.tags.split(",")) if row.tags else ()
    row = row._replace(overlap=bool(row.overlap), paused=bool(row.paused), tags=tags)
    return Schedule(**row._asdict())


def columns(ns: str, schedule: Schedule, next_at: float) -> dict[str, Any]:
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
