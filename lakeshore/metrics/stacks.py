"""Where a running job's code is, as its progress journal records it. This is a stored format.

Each line of code is described once for each attempt, and later referred to by its number. A stack is
written only if it has changed. Its keys are in a status (see `lakeshore.metrics.reports`), or in a value of
their own that precedes the status:

- ``places``: ``[number, file, line, function, text]`` for each new line.
- ``stack``: ``[seconds, condition, [[label, numbers], ...]]``, the fields of `Stack`.
"""

from __future__ import annotations

import enum
from typing import Any, Final, NamedTuple

MOST_PLACES: Final = 2000
"""How many different lines an attempt describes. The last quarter is reserved for the user's own code."""


class Place(NamedTuple):
    """A line that a function is running. `text` is empty if the source is not available."""

    file: str
    line: int
    function: str
    text: str = ""


UNKNOWN: Final = Place("", 0, "")
"""Stands for a line beyond `MOST_PLACES`, and for the calls that a deep stack leaves out."""


class Condition(enum.IntEnum):
    """How a worker has learned of a stack."""

    ANSWERS = 0
    HOLDS_GIL = 1
    SILENT = 2
    """The process does not answer, so the stack is an earlier one."""


class Section(NamedTuple):
    """The calls of one thread, outermost first. The label is empty for a job's only main thread."""

    label: str
    places: tuple[Place, ...]


class Stack(NamedTuple):
    """The stacks of a job's threads, which have been the same since the attempt had run for `seconds`."""

    seconds: int
    condition: Condition
    sections: tuple[Section, ...]


class StackReader:
    """Follows the stacks of one attempt. Malformed values are ignored.

    Attributes
    ----------
    stack : Stack or None
        The latest stack.
    """

    def __init__(self) -> None:
        self.stack: Stack | None = None
        self._places: dict[int, Place] = {}

    def take(self, report: Any) -> None:
        """Apply one value of the journal."""
        if type(report) is not dict or "stack" not in report:
            return
        places = report.get("places")
        for entry in places if type(places) is list else ():
            self._take_place(entry)
        match report["stack"]:
            case [int(seconds), 0 | 1 | 2 as condition, list(entries), *_] if seconds >= 0:
                sections = filter(None, map(self._section, entries))
                self.stack = Stack(seconds, Condition(condition), tuple(sections))

    def _take_place(self, entry: Any) -> None:
        match entry:
            case [int(number), str(file), int(line), str(function), str(text), *_]:
                if 0 <= number < MOST_PLACES:
                    self._places[number] = Place(file, line, function, text)

    def _section(self, entry: Any) -> Section | None:
        match entry:
            case [str(label), list(numbers), *_] if all(type(number) is int for number in numbers):
                return Section(label, tuple(self._places.get(number, UNKNOWN) for number in numbers))
        return None
