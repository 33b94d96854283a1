"""Show where the code of a running job is, from the samples that its worker has stored."""

from __future__ import annotations

import time
from typing import Final

from lakeshore.base.text import duration, one_line
from lakeshore.metrics.reports import Reported
from lakeshore.metrics.stacks import UNKNOWN, Condition, Place, Stack, StackReader
from lakeshore.metrics.usage import Usage
from lakeshore.operations.frames import frames_so_far, starts_attempt, value_in
from lakeshore.operations.summary import run_time
from lakeshore.planes.base import existing_row
from lakeshore.planes.contract import PROGRESS_SUFFIX, JobRow, Plane
from lakeshore.states import State

SETTLE_SECONDS: Final = 1.5
"""How long a worker needs to report that a job has stopped at a line."""
FIRST_SECONDS: Final = 6.0
"""How long `stack_text` waits for the first stack of a job."""
_LOOK_SECONDS: Final = 0.25
_NOTABLE_SECONDS: Final = 5
_MOST_CALLS: Final = 100
_LONGEST_LINE: Final = 300
_HOLDS_GIL: Final = (
    "A worker in a thread cannot report while a call into compiled code holds the GIL, but a worker that was "
    "started with --process can"
)


class _Reports:
    """Follows the stack and the resource use of a job's latest attempt."""

    def __init__(self, plane: Plane, id: str) -> None:
        self._plane = plane
        self._journal = id + PROGRESS_SUFFIX
        self._cursor = -1
        self.stacks = StackReader()
        self.reported = Reported(is_coarse=True)

    def read(self) -> None:
        for seq, frame in frames_so_far(self._plane, self._journal, self._cursor):
            self._cursor = seq
            if starts_attempt(frame):
                self.stacks = StackReader()
                self.reported = Reported(is_coarse=True)
            else:
                report = value_in(frame)
                self.stacks.take(report)
                self.reported.take(report)


def stack_text(plane: Plane, id: str) -> str:
    """Return the calls that a job is in, or a sentence that says why there are none.

    For a running job, this takes `SETTLE_SECONDS`, so that a line where it has just stopped is included.

    Raises
    ------
    UnknownInvocation
        If no job has this id.
    """
    began = time.monotonic()
    reports = _Reports(plane, id)
    while True:
        row = existing_row(plane, id)
        reports.read()
        patience = FIRST_SECONDS if reports.stacks.stack is None else SETTLE_SECONDS
        if not _is_running(row) or time.monotonic() >= began + patience:
            return _text(row, reports.stacks.stack, reports.reported.usage)
        time.sleep(_LOOK_SECONDS)


def _is_running(row: JobRow) -> bool:
    return row["state"] == State.RUNNING and run_time(row, time.time()) is not None


def _text(row: JobRow, stack: Stack | None, usage: Usage | None) -> str:
    job = f"job {one_line(row['id'])}"
    if row["state"] == State.QUEUED:
        return f"{job} is not running. It is queued"
    if not _is_running(row):
        fate = {State.RUNNING: "Its worker is gone", State.CANCELLED: "It was cancelled"}
        text = f"{job} is not running. {fate.get(State(row['state']), 'It has ' + row['state'])}"
        if stack is None or row["state"] == State.SUCCEEDED:
            return text
        return "\n".join([f"{text}, and was last seen here:", *call_lines(stack)])
    if stack is None:
        return f"{job} is running, but its worker has reported no stack. {_HOLDS_GIL}"
    return "\n".join([f"{job} is running", *stack_lines(stack, usage, run_time(row, time.time()) or 0.0)])


def stack_lines(stack: Stack, usage: Usage | None, seconds: float, *, with_age: bool = True) -> list[str]:
    """Describe the stack of an attempt that has run for `seconds`, and has last reported this `usage`."""
    # Each measurement would have brought a stack that has changed.
    confirmed = max(stack.seconds, 0 if usage is None else usage.seconds or 0)
    age = seconds - confirmed
    heading = "Stack (most recent call last)"
    if with_age and age >= _NOTABLE_SECONDS:
        heading += f", as of {duration(round(age))} ago"
    if confirmed - stack.seconds >= _NOTABLE_SECONDS:
        heading += f", unchanged for {duration(confirmed - stack.seconds)}"
    lines = [f"{heading}:", *call_lines(stack)]
    # Measurements are up to 10 seconds apart in a long job, and more frequent in a young one.
    is_overdue = age > _NOTABLE_SECONDS + min(15.0, seconds / 30)
    if stack.condition == Condition.HOLDS_GIL:
        lines.append("The job is in a call into compiled code that holds the GIL.")
    elif stack.condition == Condition.SILENT:
        lines.append(
            "The job's process does not answer, so it may have moved on from here. It is suspended, or a "
            "call into compiled code holds the GIL."
        )
    elif is_overdue and (usage is None or usage.is_shared):
        lines.append(f"The job may have moved on from here. {_HOLDS_GIL}.")
    return lines


def call_lines(stack: Stack) -> list[str]:
    """Format the calls of each thread like a traceback. The lines have no control characters."""
    lines = []
    for section in stack.sections[:_MOST_CALLS]:
        if section.label:
            lines.append(f"In {section.label}:")
        for place in section.places[:_MOST_CALLS]:
            lines += _place_lines(place)
        if not section.places:
            lines.append("  No Python code of the job: it is being loaded or stored, or is compiled code.")
    return [_printable(line) for line in lines[:_MOST_CALLS]]


def _place_lines(place: Place) -> list[str]:
    if place == UNKNOWN:
        return ["  ..."]
    lines = [f"  {place.file}, line {place.line}, in {place.function}"]
    return [*lines, f"    {place.text}"] if place.text else lines


def _printable(line: str) -> str:
    text = line.lstrip(" ")
    return " " * min(4, len(line) - len(text)) + one_line(text, _LONGEST_LINE)
