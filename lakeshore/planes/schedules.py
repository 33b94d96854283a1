"""Schedules: jobs that are submitted repeatedly, at the times given by a cron expression."""

from __future__ import annotations

import os
import re
import zoneinfo
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from typing import Final, NamedTuple

from lakeshore import wire
from lakeshore.base.text import one_line
from lakeshore.errors import UnpackError
from lakeshore.ids import new_id
from lakeshore.planes.contract import Submission, check_number, check_tags
from lakeshore.wire.envelope import version_in
from lakeshore.wire.versions import release_name

MISSED: Final = ("once", "skip", "all")
LATE_SECONDS: Final = 300.0
"""A scheduled time counts as missed if its job could not be submitted within this many seconds."""
MOST_MISSED: Final = 1000
"""The maximum number of jobs that are submitted at once for missed times."""
NOTICE: Final = "notice"
"""The option in a schedule's envelope that contains the envelope of the notification job."""
NOTICE_PRIORITY: Final = 1e9
"""The priority of a notification job, which runs before all other jobs in its queue."""
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
MOST_CHARACTERS: Final = 1000
"""The maximum length of an expression. Listing every value of every field takes less than half of it."""
_OF_ONE_MACHINE: Final = ("localtime", "posixrules")
"""Entries in the time zone database that are links to a zone that each machine's owner chooses."""
_LOCAL_ZONE: Final = "/etc/localtime"
_RANGE: Final = re.compile(r"(\w+)-(\w+)(?:/([1-9]\d*))?", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A job that is submitted at every time that matches a cron expression.

    Attributes
    ----------
    name : str
        The name of the schedule, unique within its namespace.
    queue : str
        The queue that the jobs are submitted to.
    cron : str
        Minute, hour, day of month, month and day of week, as in a crontab, or an alias such as ``@daily``.
    tz : str
        The time zone of the expression, such as ``"Europe/Berlin"``.
    envelope : bytes
        The job to submit. It is omitted from the repr, because it may contain the URL of a webhook.
    missed : {"once", "skip", "all"}
        How to handle times that passed while no worker or server was running: submit one job for all of
        them, skip them, or submit one job for each.
    overlap : bool
        Whether to submit a job even if the previous job has not finished.
    paused : bool
        Whether the schedule is paused, so that no job is submitted.
    priority : float
        The priority of the jobs.
    tags : tuple of str
        The tags of the jobs.
    next_at : float
        The next scheduled time in Unix seconds, or 0 if the schedule has not been stored.
    last_id : str or None
        The id of the most recent job.
    owner : str or None
        The owner of the schedule and of its jobs. A control plane records the user of the caller's token.
    """

    name: str
    queue: str
    cron: str
    tz: str = "UTC"
    envelope: bytes = field(default=b"", repr=False)
    missed: str = "once"
    overlap: bool = False
    paused: bool = False
    priority: float = 0.0
    tags: tuple[str, ...] = ()
    next_at: float = 0.0
    last_id: str | None = None
    owner: str | None = None

    def __post_init__(self) -> None:
        if _is_new(self):
            object.__setattr__(self, "cron", standard_expression(self.cron))
            object.__setattr__(self, "tz", standard_zone(self.tz))


def _is_new(schedule: Schedule) -> bool:
    """Return whether the schedule has not been stored yet. Stored expressions are never reinterpreted."""
    return not schedule.next_at and isinstance(schedule.cron, str) and isinstance(schedule.tz, str)


def submissions_for(schedule: Schedule, id: str) -> list[Submission]:
    """Return the submissions for one scheduled time: the job `id`, and its notification job, if any.

    Raises
    ------
    ValueError
        If a newer release has stored the schedule.
    """
    if (version := version_in(schedule.envelope)) > wire.WIRE_VERSION:
        raise ValueError(f"the schedule needs lakeshore {release_name(version)}. Upgrade lakeshore.")
    job = Submission(
        envelope=schedule.envelope,
        id=id,
        priority=schedule.priority,
        tags=schedule.tags,
        after=tuple(wire.results_in(schedule.envelope)),
        owner=schedule.owner,
    )
    try:
        envelope = wire.Envelope.from_bytes(schedule.envelope)
    except UnpackError:  # a plain payload contains no id to replace
        return [job]
    cfg = envelope.cfg.copy()
    notice = cfg.pop(NOTICE, None)
    jobs = [replace(job, envelope=replace(envelope, id=id, cfg=cfg).to_bytes())]
    if notice is not None:
        own = replace(wire.Envelope.from_bytes(notice), id=new_id())
        jobs.append(
            Submission(
                envelope=own.to_bytes(), id=own.id, priority=NOTICE_PRIORITY, after_any=(id,), owner=job.owner
            )
        )
    return jobs


def check_schedule(schedule: Schedule, now: float) -> float:
    """Validate a schedule and return its first time after `now`, or raise `ValueError`."""
    if schedule.missed not in MISSED:
        raise ValueError(
            f"expected the 'missed' option to be one of {', '.join(MISSED)}, got {schedule.missed!r}."
        )
    check_number(schedule.priority, "priority")
    check_tags(schedule.tags)
    if _is_new(schedule):
        check_meaning(schedule.cron, schedule.tz)
    return next(times(schedule.cron, schedule.tz, now))


def times(cron: str, tz: str, after: float) -> Iterator[float]:
    """Yield the times later than `after` that match a cron expression, in Unix seconds.

    Daylight saving time is handled as in Debian's cron. A time that the clock skips is moved to just after
    the change, and a time that occurs twice is yielded once.

    Raises
    ------
    ValueError
        If the expression or the time zone is invalid, or if the expression never matches.
    """
    import cronsim  # only schedules need it

    try:
        zone = zoneinfo.ZoneInfo(tz)
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise ValueError(
            f"tz: expected the name of a time zone, such as 'Europe/Berlin' or 'UTC', got {tz!r}."
        ) from None
    text = _ALIASES.get(cron.strip().lower(), cron) if isinstance(cron, str) else ""
    problem = (
        "cron: expected five fields (minute, hour, day of month, month, day of week), "
        f"such as '0 3 * * *', got {cron!r}"
    )
    if len(text.split()) != 5:
        raise ValueError(f"{problem}.")
    try:
        moments = cronsim.CronSim(text, datetime.fromtimestamp(after, UTC).astimezone(zone))
    except cronsim.CronSimError as error:
        raise ValueError(f"{problem} ({error}).") from None
    found = False
    for moment in moments:
        found = True
        # During the hour that occurs twice, cronsim yields the first occurrence again.
        if moment.timestamp() > after:
            yield moment.timestamp()
    if not found:
        raise ValueError(f"cron: {cron!r} never matches, because it specifies a date that does not exist.")


class _Field(NamedTuple):
    """A field of a cron expression. Its values wrap around."""

    unit: str
    values: range
    names: tuple[str, ...] = ()

    def number(self, word: str) -> int | None:
        """Return the value that a number or a name stands for, or None."""
        if word.upper() in self.names:
            return self.values[self.names.index(word.upper())]
        is_sunday = self is _WEEKDAY and word == "7"
        return int(word) if word.isdigit() and (int(word) in self.values or is_sunday) else None


_DAY: Final = _Field("days", range(1, 32))
_WEEKDAY: Final = _Field("days", range(7), ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))
_MONTHS: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_FIELDS: Final = (
    _Field("minutes", range(60)),
    _Field("hours", range(24)),
    _DAY,
    _Field("months", range(1, 13), _MONTHS),
    _WEEKDAY,
)


def standard_expression(cron: str) -> str:
    """Replace ``?`` with ``*``, and expand each range that wraps around, such as ``SAT-SUN``, into a list.

    Any other string is returned unchanged.
    """
    parts = cron.split()
    if len(cron) > MOST_CHARACTERS or len(parts) != len(_FIELDS):
        return cron
    standard = [
        ",".join(_standard_term(term, field) for term in part.split(","))
        for part, field in zip(parts, _FIELDS, strict=True)
    ]
    return cron if standard == parts else " ".join(standard)


def _standard_term(term: str, field: _Field) -> str:
    if term == "?":
        return "*"
    if (match := _RANGE.fullmatch(term)) is None:
        return term
    first, last, step = field.number(match[1]), field.number(match[2]), int(match[3] or 1)
    # Months differ in length, so a stepped range across the end of a month has no fixed list of days.
    if first is None or last is None or first <= last or (field is _DAY and step > 1):
        return term
    size, start = len(field.values), first - field.values.start
    places = [(start + n) % size for n in range(0, (last - first) % size + 1, step)]
    words = field.values if match[1].isdigit() else field.names
    return ",".join(str(words[place]) for place in places)


def standard_zone(tz: str) -> str:
    """Return a time zone's name with its official capitalization. Any other string is returned unchanged.

    ``localtime`` is resolved to the zone that it links to on this machine, as other machines may differ.
    """
    if tz == "localtime":
        tz = _zones().get(os.path.realpath(_LOCAL_ZONE).rpartition("zoneinfo/")[2].lower(), tz)
    return tz if tz == "UTC" else _zones().get(tz.strip().lower(), tz)


@cache
def _zones() -> dict[str, str]:
    return {name.lower(): name for name in zoneinfo.available_timezones()}


def check_meaning(cron: str, tz: str) -> None:
    """Raise `ValueError` for an expression or time zone that is valid but would not do what was intended."""
    if len(cron) > MOST_CHARACTERS:
        raise ValueError(
            f"cron {one_line(cron, 40)!r}: the expression is longer than {MOST_CHARACTERS:,} characters. "
            "Use ranges and steps, such as 9-17 and */5"
        )
    for part, kind in zip(cron.split(), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/(\d+)", part)):
            if step > len(kind.values):
                raise ValueError(
                    f"cron {cron!r}: cannot repeat every {step} {kind.unit}, because a step in this field "
                    f"can be at most {len(kind.values)} {kind.unit}. Specify the exact times instead, "
                    "which may take more than one schedule. For example, to run every 90 minutes, create "
                    "two schedules: '0 0-21/3 * * *' and '30 1-22/3 * * *'"
                )
    if tz.lower() in _OF_ONE_MACHINE:
        raise ValueError(
            f"tz {tz!r}: this name refers to a different time zone on each machine. "
            "Use a specific zone, such as 'Europe/Berlin'"
        )
