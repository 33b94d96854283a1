"""Read the changes and dependencies of jobs, the limits of a queue and the presence of a worker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from lakeshore.base.text import plural
from lakeshore.errors import NotSupported
from lakeshore.operations.frames import newest_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Need, Plane
from lakeshore.planes.limits import Limits, NameLimits
from lakeshore.planes.workers import PRESENT_SECONDS, is_gone
from lakeshore.states import TERMINAL, State

_ROWS_AT_ONCE: Final = 400


def is_present(worker: Mapping[str, Any], now: float) -> bool:
    """Return whether a worker is running a job or has polled for one recently."""
    return bool(worker["running"] or now - worker["seen_at"] < PRESENT_SECONDS) and not is_gone(worker)


def changed_rows(
    plane: Plane, versions: Mapping[str, int | None]
) -> Iterator[tuple[str, tuple[int, JobRow | None]]]:
    """Yield the id, the version and the row of each job that has changed. See `BasePlane.newest`."""
    ids = list(versions)
    for start in range(0, len(ids), _ROWS_AT_ONCE):
        wanted, is_all = {id: versions[id] for id in ids[start : start + _ROWS_AT_ONCE]}, False
        while wanted and not is_all:
            rows, _, is_all = newest_of(plane, wanted, {}, most=2)
            yield from rows.items()
            wanted = {id: version for id, version in wanted.items() if id not in rows}


def needs_of(plane: Plane, id: str) -> list[Need]:
    """Return all dependencies of a job, including the finished ones."""
    try:
        return capabilities(plane).needs(id)
    except NotSupported:  # a legacy control plane
        return []


def open_needs(plane: Plane, id: str) -> list[Need]:
    """Return the dependencies that a queued job is still waiting for."""
    return [
        need
        for need in needs_of(plane, id)
        if need.state not in (None, State.SUCCEEDED) and not (need.any_ending and need.state in TERMINAL)
    ]


def origin_of(plane: Plane, id: str) -> str:
    """Return the direct or indirect dependency that made a job fail, or the job's own id if there is none."""
    while ended := [
        need.id
        for need in needs_of(plane, id)
        if need.state in (State.FAILED, State.CANCELLED) and not need.any_ending
    ]:
        id = ended[0]
    return id


def limits_of(plane: Plane, queue: str | None = None) -> dict[str, Limits]:
    """Return the limits of one queue or of all queues, by queue name. Queues without limits are omitted."""
    try:
        return capabilities(plane).limits(queue)
    except NotSupported:  # a legacy control plane
        return {}


def queue_limits(plane: Plane, queue: str) -> Limits:
    """Return the limits of one queue, which are empty if none are set."""
    return limits_of(plane, queue).get(queue, Limits())


def limits_text(limits: Limits) -> str:
    """Format limits as ``paused, 2 jobs at a time; fetch: 60 a minute``, or as an empty string."""
    own = ["paused", *_numbers(limits)] if limits.paused else _numbers(limits)
    of_names = [f"{name}: {', '.join(_numbers(each))}" for name, each in limits.names.items()]
    return "; ".join([", ".join(own), *of_names] if own else of_names)


def _numbers(limits: Limits | NameLimits) -> list[str]:
    parts = []
    if limits.running is not None:
        parts.append(f"{limits.running} {plural(limits.running, 'job')} at a time")
    if limits.per_minute is not None:
        parts.append(f"{limits.per_minute:g} a minute")
    return parts
