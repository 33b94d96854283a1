"""Normalize cron expressions and time zone names into a form that every scheduler of a store understands."""

from __future__ import annotations

import os
import re
import zoneinfo
from functools import cache
from typing import Final, NamedTuple

from lakeshore.base.text import one_line

MOST_CHARACTERS: Final = 1000
"""The maximum length of an expression. Listing every value of every field takes less than half of it."""
_OF_ONE_MACHINE: Final = ("localtime", "posixrules")
"""Entries in the time zone database that are links to a zone that each machine's owner chooses."""
_LOCAL_ZONE: Final = "/etc/localtime"
_RANGE: Final = re.compile(r"(\w+)-(\w+)(?:/([1-9]\d*))?", re.ASCII)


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
    for part, field in zip(cron.split(), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/(\d+)", part)):
            if step > len(field.values):
                raise ValueError(
                    f"cron {cron!r}: cannot repeat every {step} {field.unit}, because a step in this field "
                    f"can be at most {len(field.values)} {field.unit}. Specify the exact times instead, "
                    "which may take more than one schedule. For example, to run every 90 minutes, create "
                    "two schedules: '0 0-21/3 * * *' and '30 1-22/3 * * *'"
                )
    if tz.lower() in _OF_ONE_MACHINE:
        raise ValueError(
            f"tz {tz!r}: this name refers to a different time zone on each machine. "
            "Use a specific zone, such as 'Europe/Berlin'"
        )
