"""What changed in the cell and in the project from one job to the next."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple

from lakeshore.base.credentials import redacted_lines
from lakeshore.base.text import some, visible
from lakeshore.operations import records
from lakeshore.operations.records import ALSO_OF_DATA
from lakeshore.operations.summary import versions_of
from lakeshore.operations.sweep import SweepJob
from lakeshore.shipping.credentials import may_be_credential
from lakeshore.wire.origin import Origin

_MOST_LINES: Final = 40
"""The maximum number of lines that are shown of one change."""
_COMPARED_LINES: Final = 2000
_LINES_OF_FILE: Final = 20_000
_MOST_FILES: Final = 8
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


def code_changes(jobs: Sequence[SweepJob], *, with_files: bool = False) -> list[CodeChange]:
    """Return the latest changes between jobs, in the order in which they were submitted.

    The recorded files are private, so a server must not compare `with_files`.
    """
    times = {n: job.row["submitted_at"] for n, job in enumerate(jobs) if job.row and job.origin.source}
    changes = []
    for before, after in reversed(list(pairwise(sorted(times, key=times.__getitem__)))):
        old, new = jobs[before].record, jobs[after].record
        lines = _changed_lines(jobs[before], jobs[after])
        if old and new:
            if with_files and old.get("file") != new.get("file"):
                since = at if isinstance(at := old.get("at"), float) else 0.0
                ids = frozenset({jobs[before].id, jobs[after].id})
                lines += _changed_files(str(old.get("file")), str(new.get("file")), since, ids)
            lines += _changed_versions(old, new)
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


def _changed_versions(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[Line]:
    if (old.get("commit"), old.get("packages")) != (new.get("commit"), new.get("packages")):
        before, after = (versions_of({}, each) | {"commit": records.commit_of(each)} for each in (old, new))
        for name in filter(after.get, filter(before.get, before)):
            if before[name].split()[:1] != after[name].split()[:1]:
                yield Line("gap", _shown(f"# {name}: {before[name]} \u2192 {after[name]}"))


@lru_cache(maxsize=_CACHED)
def _changed_files(before: str, after: str, since: float, ids: frozenset[str]) -> tuple[Line, ...]:
    """Return the differences between the manifests of two jobs, without their outputs and other new data."""
    old, new = records.files_of({"file": before}), records.files_of({"file": after})
    if old is None or new is None:
        return (Line("gap", "# the project differs, but its recorded files are not on this machine"),)
    names = [name for name in {*old, *new} if old.get(name) != new.get(name)]
    names = [name for name in names if name.endswith(".py") or (name in old and name in new)]
    writers = records.writers_since({"file": after}, since) if names else {}
    names = [name for name in names if ids.isdisjoint(writers.get(name, ()))]
    names.sort(key=lambda name: (name.endswith(ALSO_OF_DATA), name not in old, name))
    shown = [name for name in names if name not in writers][:_MOST_FILES]
    lines: list[Line] = []
    for name in shown:
        texts = (
            (records.content_of(each.get(name, "")) or b"").decode(errors="replace") for each in (old, new)
        )
        found = _difference(*texts, name)
        lines += [Line("gap", _shown(f"# {name}:")), *found] if found else []
    if others := [name for name in names if name not in shown]:
        lines.append(Line("gap", _shown(f"# also changed: {some(others)}")))
    return tuple(lines)


@lru_cache(maxsize=_CACHED)
def _are_related(one: Origin, other: Origin) -> bool:
    """Return whether two cells are one cell, or may be copies of each other."""
    has_common_line = not set(_code_lines(one.source)).isdisjoint(_code_lines(other.source))
    return has_common_line or one.is_same_cell(other)


@lru_cache(maxsize=_CACHED)
def _difference(before: str, after: str, file: str = "") -> tuple[Line, ...]:
    """Return the differing lines with their neighbours. Those of a `file` lack its credentials."""
    old, new = _code_lines(before), _code_lines(after)
    if old == new:
        return ()
    if max(len(old), len(new)) > (_LINES_OF_FILE if file else _COMPARED_LINES):
        return (Line("gap", "the code differs, but is too long to compare"),)
    lines: list[Line] = []
    groups = list(difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(1))
    if file:
        old, new = (redacted_lines(each, file, is_private=may_be_credential(file)) for each in (old, new))
    for group in groups:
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
