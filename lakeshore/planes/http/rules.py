"""The HTTP client's methods for dependencies, limits and schedules."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from lakeshore.planes import protocol
from lakeshore.planes.contract import Need
from lakeshore.planes.http.base import HttpBase
from lakeshore.planes.limits import Limits, NameLimits
from lakeshore.planes.schedules import Schedule


class HttpRules(HttpBase):
    """The part of `HttpDispatch` that handles dependencies, limits and schedules."""

    _next_due = math.inf

    def _read_needs(self, inv_id: str) -> list[Need]:
        return self._read_rows("needs", Need, self._ask("needs", list, "needs", protocol.NEEDS, id=inv_id))

    def _read_limits(self, queue: str | None) -> dict[str, Limits]:
        rows = self._ask("limits", dict, "limits", protocol.LIMITS, {"queue": queue})
        limits = {}
        for (its_queue, row), own in zip(
            rows.items(), self._read_rows("limits", Limits, rows.values()), strict=True
        ):
            names = self._client.read_field("limits", row, "names", dict)
            of_names = self._read_rows("limits", NameLimits, names.values())
            limits[its_queue] = replace(own, names=dict(zip(names, of_names, strict=True)))
        return limits

    def _set_limits(self, queue: str, limits: Limits) -> None:
        body = {"queue": queue, **asdict(limits)}
        del body["names"]
        self._request("set_limits", protocol.SET_LIMITS, body)

    def _change_limits(self, queue: str, changes: Mapping[str, Any], name: str | None) -> None:
        body = {**changes, "queue": queue}
        if name is not None:
            body["name"] = name
        self._request("change_limits", protocol.CHANGE_LIMITS, body)

    def _set_name_limits(self, queue: str, name: str, limits: NameLimits) -> None:
        self._request(
            "set_name_limits", protocol.SET_NAME_LIMITS, {"queue": queue, "name": name, **asdict(limits)}
        )

    def schedules(self) -> list[Schedule]:
        """Return all schedules, sorted by name."""
        rows = self._ask("schedules", list, "schedules", protocol.SCHEDULES)
        schedules = self._read_rows("schedules", Schedule, rows)
        schedules = [replace(each, tags=tuple(each.tags)) for each in schedules]
        self._next_due = min((each.next_at for each in schedules if not each.paused), default=math.inf)
        return schedules

    def _set_schedule(self, schedule: Schedule) -> float:
        self._client.check_readable("set_schedule", [schedule.envelope])
        return self._ask("next_at", float, "set_schedule", protocol.SET_SCHEDULE, asdict(schedule))

    def _swap_schedule(self, schedule: Schedule, expected: bytes | None) -> float | None:
        self._client.check_readable("swap_schedule", [schedule.envelope])
        body = {**asdict(schedule), "expected": expected}
        response = self._request("swap_schedule", protocol.SWAP_SCHEDULE, body).body
        return self._client.read_field("swap_schedule", response, "next_at", float, None)

    def _pause_schedule(self, name: str, paused: bool) -> bool:
        return self._ask(
            "ok", bool, "pause_schedule", protocol.PAUSE_SCHEDULE, {"name": name, "paused": paused}
        )

    def _remove_schedule(self, name: str) -> bool:
        reply = self._request("remove_schedule", protocol.REMOVE_SCHEDULE, {"name": name})
        return self._client.read_field("remove_schedule", reply.body, "ok", bool) or reply.maybe_applied

    def run_schedule(self, name: str, inv_id: str) -> bool:
        """Have the server submit a schedule's job for the schedule's owner. Return False if there is none."""
        body = {"name": name, "invocation_id": inv_id}
        return self._ask("ok", bool, "run_schedule", protocol.RUN_SCHEDULE, body)

    def submit_due(self) -> float:
        """Return the seconds until the next scheduled time, as of the last call to `schedules`.

        Workers call this often. It sends no request, because the control plane submits scheduled jobs itself.
        """
        return max(0.0, self._next_due - time.time())
