"""The store's methods for the rules that decide when jobs start: dependencies, limits and schedules."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from lakeshore.planes.contract import Need
from lakeshore.planes.limits import MOST_NAMES, Limits, NameLimits
from lakeshore.planes.schedules import Schedule, times
from lakeshore.planes.store import dependencies, schedules
from lakeshore.planes.store.content import StoreWithContent
from lakeshore.planes.store.engine import Transaction
from lakeshore.states import State
from lakeshore.wire.envelope import content_in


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
        return [schedules.from_row(row) for row in rows]

    def _set_schedule(self, schedule: Schedule) -> float:
        next_at = self._first_time(schedule)

        def work(tx: Transaction) -> None:
            tx.rows("put_schedule", schedules.columns(self._ns, schedule, next_at))
            self._record_content(tx, schedule)

        self._write(work)
        return next_at

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        next_at = self._first_time(schedule)
        row = schedules.columns(self._ns, schedule, next_at)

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
        return schedules.submit_due(self, self._ns, self._now())

    def _after_finish(self, tx: Transaction, ended: list[tuple[str, State]]) -> bool:
        """Start the dependents of finished jobs, and wake the workers of queues with limits.

        Returns whether any queue has limits.
        """
        found = tx.rows("has_followers", {})[0]
        if found.has_dependencies:
            self._notify_affected(tx, dependencies.end(tx, self._ns, ended, self._now()))
        if found.has_limits:
            for id, _ in ended:
                tx.notify(self._queue_topic(tx.rows("place", {"ns": self._ns, "id": id})[0].queue))
        if found.has_names:
            tx.run_many("drop_ended_name", [{"ns": self._ns, "id": id} for id, _ in ended])
        return bool(found.has_limits)

    def _notify_affected(self, tx: Transaction, affected: dependencies.Affected) -> None:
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
