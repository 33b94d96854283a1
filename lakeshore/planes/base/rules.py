"""The optional methods for the rules that decide when jobs start."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lakeshore.planes.base.core import CorePlane, not_supported
from lakeshore.planes.contract import Need, check_bytes, check_id, check_name
from lakeshore.planes.limits import Limits, NameLimits, check_changes

if TYPE_CHECKING:
    from lakeshore.planes.schedules import Schedule


class RulePlane(CorePlane):
    """The part of `BasePlane` that handles dependencies, limits and schedules."""

    def needs(self, inv_id: str) -> list[Need]:
        """Return the dependencies of a job with their states, including those that have finished."""
        return self._read_needs(check_id(inv_id))

    def limits(self, queue: str | None = None) -> dict[str, Limits]:
        """Return the limits of one queue or of all queues, by queue. Queues without limits are omitted."""
        return self._read_limits(None if queue is None else check_name(queue, "queue"))

    def set_limits(self, queue: str, limits: Limits) -> None:
        """Limit or pause a queue for all workers of the store. The limits of job names are not changed."""
        self._set_limits(check_name(queue, "queue"), limits)

    def change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None = None) -> None:
        """Change some of a queue's ``running``, ``per_minute`` and ``paused``, or the first two of a name.

        Stores do this in one transaction, so concurrent changes are not lost. Other planes read, then write.
        """
        check_name(queue, "queue")
        if name is not None:
            check_name(name, "name")
        check_changes(changes, name)
        self._change_limits(queue, changes, name)

    def set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        """Limit the jobs with a given name in a queue. ``NameLimits()`` removes their limits."""
        self._set_name_limits(check_name(queue, "queue"), check_name(name, "name"), limits)

    def schedules(self) -> list[Schedule]:
        """Return all schedules, sorted by name."""
        raise not_supported("schedules")

    def set_schedule(self, schedule: Schedule) -> float:
        """Add a schedule, or replace the one with the same name, and return its next scheduled time.

        Raises
        ------
        ValueError
            If the cron expression or the time zone is invalid, or if the expression never matches.
        """
        return self._set_schedule(_check_schedule(schedule))

    def swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        """Call `set_schedule` only if the stored schedule with the same name has the envelope `expected`.

        If `expected` is None, no such schedule may exist. If the condition does not hold, nothing changes and
        None is returned. Stores do this in one transaction. Other planes read, then write.
        """
        return self._swap_schedule(_check_schedule(schedule), expected)

    def pause_schedule(self, name: str, paused: bool = True) -> bool:
        """Pause a schedule, or resume it from its next scheduled time. Return False if it does not exist.

        Stores do this in one transaction. Other planes read, then write.
        """
        return self._pause_schedule(check_name(name, "name"), paused)

    def remove_schedule(self, name: str) -> bool:
        """Remove a schedule but keep its jobs. Return False if it does not exist."""
        return self._remove_schedule(check_name(name, "name"))

    def submit_due(self) -> float:
        """Submit the jobs of schedules that are due. Any number of workers and servers may call this.

        Returns
        -------
        float
            Seconds until the next schedule is due, or infinity if there is none.
        """
        return math.inf

    def _read_needs(self, inv_id: str) -> list[Need]:
        raise not_supported("needs")

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        raise not_supported("limits")

    def _set_limits(self, queue: str, limits: Limits) -> None:
        raise not_supported("set_limits")

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        before = self.limits(queue).get(queue, Limits())
        if name is None:
            self.set_limits(queue, replace(before, **changes))
        else:
            self.set_name_limits(queue, name, replace(before.names.get(name, NameLimits()), **changes))

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        raise not_supported("set_name_limits")

    def _set_schedule(self, schedule: Schedule) -> float:
        raise not_supported("set_schedule")

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        stored = {each.name: each.envelope for each in self.schedules()}
        return self.set_schedule(schedule) if stored.get(schedule.name) == expected else None

    def _pause_schedule(self, name: str, paused: bool) -> bool:
        for schedule in self.schedules():
            if schedule.name == name:
                self.set_schedule(replace(schedule, paused=paused))
                return True
        return False

    def _remove_schedule(self, name: str) -> bool:
        raise not_supported("remove_schedule")


def _check_schedule(schedule: Schedule) -> Schedule:
    """Return a schedule that may be stored, or raise `ValueError`."""
    from lakeshore.planes.schedules import check_schedule  # a job's process does not need it

    check_name(schedule.name, "name")
    check_name(schedule.queue, "queue")
    check_bytes(schedule.envelope, "envelope")
    check_schedule(schedule, time.time())
    return schedule
