"""What changed in the code of a cell from one job to the next."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final, Literal, NamedTuple

from lakeshore.base.text import visible
from lakeshore.operations.sweep import SweepJob
from lakeshore.wire.origin import Origin

_MOST_LINES: Final = 40
"""The maximum number of lines that are shown of one change."""
_COMPARED_LINES: Final = 2000
_LINE_CHARACTERS: Final = 200
_MOST_CHANGES: Final = 20
_CACHED: Final = 128
"""A live panel asks for the same differences every second."""


class Line(NamedTuple):
    """A line of a difference. Its text has no control characters."""

    kind: Literal["added", "removed", "same", "gap"]
    text: str

    @property
    def marked(self) -> str:
        """The line as in a unified diff."""
        return {"added": "+ ", "removed": "- "}.get(self.kind, "  ") + self.text


class CodeChange(NamedTuple):
    """The difference between the cells of two jobs, which are given by their indexes."""

    before: int
    after: int
    lines: Sequence[Line]


def code_changes(jobs: Sequence[SweepJob]) -> list[CodeChange]:
    """Return the latest changes between the cells of jobs, in the order in which they were submitted."""
    times = {n: job.row["submitted_at"] for n, job in enumerate(jobs) if job.row and job.origin.source}
    changes = []
    for before, after in reversed(list(pairwise(sorted(times, key=times.__getitem__)))):
        lines = _changed_lines(jobs[before], jobs[after])
        if lines:
            changes.append(CodeChange(before, after, lines))
        if len(changes) == _MOST_CHANGES:
            break
    return changes[::-1]


def _changed_lines(before: SweepJob, after: SweepJob) -> list[Line]:
    """Return the changes in the cell and then in the code that it uses, unless the cells are unrelated."""
    lines: list[Line] = []
    if before.origin.source != after.origin.source:
        if not _are_related(before.origin, after.origin):
            return []
        lines += _difference(before.origin.source, after.origin.source)
    old, new = before.definitions, after.definitions
    if old is not None and new is not None and old != new and (outside := _difference(old, new)):
        lines += [Line("gap", "# outside the cell:"), *outside]
    return lines


@lru_cache(maxsize=_CACHED)
def _are_related(one: Origin, other: Origin) -> bool:
    """Return whether two cells are one cell, or may be copies of each other."""
    has_common_line = not set(_code_lines(one.source)).isdisjoint(_code_lines(other.source))
    return has_common_line or one.is_same_cell(other)


@lru_cache(maxsize=_CACHED)
def _difference(before: str, after: str) -> tuple[Line, ...]:
    """Return the differing lines with their neighbours."""
    old, new = _code_lines(before), _code_lines(after)
    if old == new:
        return ()
    if max(len(old), len(new)) > _COMPARED_LINES:
        return (Line("gap", "the code differs, but is too long to compare"),)
    lines: list[Line] = []
    for group in difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(1):
        if lines:
            lines.append(Line("gap", "\u2026"))
        for operation, old_start, old_end, new_start, new_end in group:
            if operation == "equal":
                lines += [Line("same", _shown(text)) for text in old[old_start:old_end]]
            else:
                lines += [Line("removed", _shown(text)) for text in old[old_start:old_end]]
                lines += [Line("added", _shown(text)) for text in new[new_start:new_end]]
    if len(lines) > _MOST_LINES:
        lines[_MOST_LINES - 1 :] = [Line("gap", f"and {len(lines) - _MOST_LINES + 1} more lines")]
    return tuple(lines)


def _code_lines(source: str) -> list[str]:
    """Return the lines of a cell, without its magic and without empty lines."""
    lines = (line.rstrip() for line in source.split("\n"))
    return [line for line in lines if line and not line.startswith("%%lakeshore")]


def _shown(text: str) -> str:
    if len(text) > _LINE_CHARACTERS:
        text = text[: _LINE_CHARACTERS - 1] + "\u2026"
    return visible(text)
