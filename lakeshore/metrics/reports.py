"""The values in a job's progress journal, and how to read them. This is a stored format.

Every value has the keys ``done``, ``total`` and ``note``, which are all that the oldest journals have.
``done`` is None if there is no progress. Each commit ends with a *status*, so a reader of many jobs needs
only the last frames. A status may also have these keys:

- ``left``: the remaining seconds or None. Only captured progress has this key.
- ``usage``: the fields of `Usage`.
- ``latest``: ``[key, axis, x, value]`` for each metric.
- ``goals``: -1 or 1 for each metric that the job has asked to minimize or maximize.
- ``earlier``: the seconds that the job had run until the snapshot that this attempt resumes.
- ``waiting``: a sentence that says how much disk space the job is waiting for.
- ``unplotted``: why the job's printed numbers give no curve, as a key of `HINTS`.
- ``logged``: whether the job has called `run.log`, which discards the captured metrics.
- ``stack``: where the job's code is. `lakeshore.metrics.stacks` describes it, and the value ``places``.

Four other values may precede a status. The key that marks them comes first:

- ``{"points": pieces, "groups": groups}``: the new points. A piece is ``[key, axis, data, is_whole]``. The
  groups of each piece are in a separate list, which the oldest journals lack.
- ``{"outline": pieces, "groups": groups}``: a coarse version of each whole curve, for readers of many jobs.
- ``{"saved": tag, "curves": positions}``: where the curves stood when the checkpoint with this tag was saved.
- ``{"drop": keys}``: the former keys of curves that were renamed.
"""

from __future__ import annotations

import math
import re
import struct
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice, repeat
from typing import Any, Final, NamedTuple, TypeVar

from lakeshore.metrics.names import Goal
from lakeshore.metrics.numbers import (
    MAX_GOALS,
    MAX_METRICS,
    MAX_POINTS,
    Group,
    Metric,
    Points,
    Progress,
    as_float,
    is_number,
)
from lakeshore.metrics.usage import Usage

OUTLINE_POINTS: Final = 64
_ENTRY_BYTES: Final = 36
"""The packed size of a piece or of a latest value, without its key and its points."""
_GOAL_BYTES: Final = 4
"""The packed size of a goal, without its key."""
_WAITING_BYTES: Final = 700
_SMALL_BYTES: Final = 3800
"""The room for metrics in a status or an outline. `BasePlane.newest` omits frames above 4,096 bytes."""
_LARGE_BYTES: Final = 512 * 1024
"""The room in any other value. It must fit into one frame, since frames are read singly."""
_USAGE_TYPES: Final = frozenset({int, float, bool, type(None)})
_Entry = TypeVar("_Entry", bound=Sequence[Any])
_POINT_BYTES: Final = 16
_GROUP: Final = struct.Struct("<3f")
_LARGEST_FLOAT: Final = 3e38
UNNAMED, UNRELATED = "unnamed", "unrelated"
"""The reasons. They are stored."""
_FIX: Final = 'Print a counter and a name, as in `print(f"epoch {epoch} loss={loss}")`, or call `run.log`.'
HINTS: Final = {
    UNNAMED: f"There is no plot, because it is unclear what the printed numbers measure. {_FIX}",
    UNRELATED: f"There is no plot, because the printed scores seem to come from different runs. {_FIX}",
}
_LEAST_LINES: Final = 3
_MOST_LINES: Final = 500
"""A job whose first lines show no such loop is not watched further."""
_LONGEST_LINE: Final = 200
_DECIMAL: Final = re.compile(r"(?<![\w.:])\d+\.\d+(?![.\d])")
_NUMBER: Final = re.compile(r"-?\d[\d.e+-]*")
_DATA: Final = re.compile(r"^ |   |^\[\[|^array\(")
"""Matches a row of a printed array or DataFrame."""


def reports_of(
    progress: Progress | None,
    usage: Usage | None,
    *,
    points: list[Piece],
    mark: dict[str, Any] | None,
    outline: list[Piece],
    latest: list[list[Any]],
    is_logged: bool,
    goals: Mapping[str, float],
    renamed: Sequence[str],
    earlier_seconds: float = 0.0,
    waiting: str | None = None,
    unplotted: str = "",
) -> list[dict[str, Any]]:
    """Return the values of one commit. Metrics that do not fit into one value are spread over several."""
    common = _progress_fields(progress)
    if is_logged:
        common["logged"] = True
    of_status: dict[str, Any] = {}
    if usage is not None:
        of_status["usage"] = list(usage)
    if goals:
        of_status["goals"] = dict(goals)
    if earlier_seconds:
        of_status["earlier"] = earlier_seconds
    if unplotted:
        of_status["unplotted"] = unplotted
    room = _SMALL_BYTES - len((common["note"] or "").encode())
    status_room = room - sum(len(key.encode()) + _GOAL_BYTES for key in goals)
    if waiting:
        of_status["waiting"] = waiting.encode("utf-8", "replace")[:_WAITING_BYTES].decode(errors="ignore")
        status_room -= _WAITING_BYTES

    parts = [_with_pieces("points", some) for some in _batches(points, _LARGE_BYTES)]
    if mark:
        parts.append(mark)
    if renamed:
        parts.append({"drop": list(renamed)})
    parts += [_with_pieces("outline", some) for some in _batches(outline, room)]
    if latest:
        parts += [{"latest": some, **of_status} for some in _batches(latest, status_room)]
    else:
        parts.append(of_status)
    return [part | common for part in parts]


def _progress_fields(progress: Progress | None) -> dict[str, Any]:
    if progress is None:
        return {"done": None, "total": None, "note": None}
    note = progress.note
    if note:
        note = note.encode("utf-8", "replace").decode()  # msgpack cannot encode a lone surrogate
    fields = {"done": progress.done, "total": progress.total, "note": note}
    if progress.is_captured:
        fields["left"] = progress.left
    return fields


def _with_pieces(kind: str, pieces: list[Piece]) -> dict[str, Any]:
    entries = [[each.key, each.axis, each.data, each.is_whole] for each in pieces]
    return {kind: entries, "groups": [each.groups for each in pieces]}


def _batches(entries: list[_Entry], room: int) -> Iterator[list[_Entry]]:
    batch: list[_Entry] = []
    used = 0
    for entry in entries:
        size = len(entry[0].encode()) + _ENTRY_BYTES
        if isinstance(entry, Piece):
            size += len(entry.data) + len(entry.groups)
        if batch and used + size > room:
            yield batch
            batch = []
            used = 0
        batch.append(entry)
        used += size
    if batch:
        yield batch


def reported_progress(value: Any) -> Progress | None:
    """Return the progress in a status, or None if it has none or is another value."""
    if type(value) is not dict or not is_number(value.get("done")):
        return None
    progress = Progress(as_float(value["done"]), is_captured="left" in value)
    if is_number(value.get("total")):
        progress.total = as_float(value["total"])
    if isinstance(value.get("note"), str):
        progress.note = value["note"]
    left = value.get("left")
    if is_number(left) and 0 <= left < 2**63:
        progress.left = float(left)
    return progress


@dataclass(slots=True)
class Reported:
    """What one attempt of a job has written to its progress journal. Malformed values are ignored.

    Attributes
    ----------
    is_coarse : bool
        Whether this reader sees only a sample of the frames, and so uses the outlines instead of the points.
    limit : int
        The maximum number of points of a curve, unless the reader is coarse.
    curves : dict of str to Metric
        The logged or captured metrics.
    goals : dict of str to Goal
        The goals that the job has stated, which may also concern its yielded values and its result.
    earlier_seconds : float
        How long the job had run until the snapshot that this attempt resumes.
    waiting : str or None
        If a running job is waiting for disk space, a sentence that says so.
    hint : str or None
        If the job prints numbers that give no curve, why that is and what to change.
    """

    is_coarse: bool = False
    limit: int = MAX_POINTS
    curves: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None
    usage: Usage | None = None
    is_logged: bool = False
    goals: dict[str, Goal] = field(default_factory=dict)
    earlier_seconds: float = 0.0
    waiting: str | None = None
    hint: str | None = None

    def take(self, report: Any) -> None:
        """Apply one value of the journal."""
        if type(report) is not dict:
            return
        if report.get("logged") is True and not self.is_logged:
            self.is_logged = True
            self.curves = {}
        dropped = report.get("drop")
        if type(dropped) is list:
            self.curves = {key: metric for key, metric in self.curves.items() if key not in dropped}
        self._take_pieces(report.get("outline" if self.is_coarse else "points"), report.get("groups"))
        self._take_latest(report.get("latest"))
        if "goals" in report:
            self.goals = _goals_in(report["goals"])
        earlier = report.get("earlier")
        if type(earlier) is float and 0 <= earlier < 2**63:
            self.earlier_seconds = earlier
        if "done" in report:
            self.progress = reported_progress(report)
            self.usage = _usage_in(report.get("usage")) or self.usage
            waiting = report.get("waiting")
            self.waiting = waiting if type(waiting) is str else None
            self.hint = HINTS.get(str(report.get("unplotted")))

    def _take_pieces(self, pieces: Any, groups: Any) -> None:
        of_pieces = chain(groups if type(groups) is list else (), repeat(None))
        for (key, axis, data, is_whole), packed_groups in zip(_entries(pieces), of_pieces, strict=False):
            points = points_in(data, packed_groups)
            if points is None:
                continue
            metric = self._curve(key, axis, is_new=is_whole is True)
            if metric is not None:
                metric.extend(points)
                metric.is_sample |= packed_groups is None  # an earlier release may have downsampled it

    def _take_latest(self, latest: Any) -> None:
        for key, axis, place, value in _entries(latest):
            if type(place) is not float or not is_number(value):
                continue
            metric = self._curve(key, axis)
            if metric is None:
                continue
            # A coarse reader skips the points, so it builds its curve from the statuses that it sees.
            if not metric.points or (self.is_coarse and place != metric.place):
                metric.add(value, place)
                metric.is_sample = True
            metric.value = value  # the points are floats, but this may be an int

    def _curve(self, key: str, axis: str, *, is_new: bool = False) -> Metric | None:
        metric = self.curves.get(key)
        if metric is None and len(self.curves) >= MAX_METRICS:
            return None
        if metric is None or is_new or metric.axis != axis:
            limit = 2 * OUTLINE_POINTS if self.is_coarse else self.limit
            metric = self.curves[key] = Metric(key, axis=axis, limit=limit)
        return metric

    def with_yielded(self, metrics: Mapping[str, Metric]) -> dict[str, Metric]:
        """Return the yielded metrics, followed by the reported ones that have other keys."""
        combined = dict(metrics)
        for key, metric in self.curves.items():
            combined.setdefault(key, metric)
        return combined

    def progress_or(self, yielded: Progress | None) -> Progress | None:
        """Return the progress to show: that of `run.progress`, else the yielded, else the captured one."""
        if self.progress is not None and not self.progress.is_captured:
            return self.progress
        return yielded or self.progress


def _entries(value: Any) -> list[list[Any]]:
    """Return the well-formed pieces or latest values in a list. Both start with a key and an axis."""
    if type(value) is not list:
        return []
    return [
        entry
        for entry in value
        if type(entry) is list and len(entry) == 4 and type(entry[0]) is str and type(entry[1]) is str
    ]


def _goals_in(value: Any) -> dict[str, Goal]:
    if type(value) is not dict:
        return {}
    stated = islice(value.items(), MAX_GOALS)
    return {key: Goal(sign) for key, sign in stated if type(key) is str and sign in (-1, 1)}


def _usage_in(value: Any) -> Usage | None:
    if type(value) is not list or len(value) < 3 or None in value[:3]:
        return None
    fields = value[: len(Usage._fields)]  # a later release may have added fields
    if not _USAGE_TYPES.issuperset(map(type, fields)):
        return None
    if not all(each is None or 0 <= each < 2**63 for each in fields):
        return None
    return Usage(*fields)


# The encoding of the parts of a curve is a stored format too. The data of a piece
# is all x values and then all y values, as little-endian doubles. Its groups are empty, or three
# little-endian floats for each point: the size, the shift, and the mean minus the point's value if that is
# finite. The difference keeps the precision of a flat curve. A size of 0 means that a point has no group.


class Piece(NamedTuple):
    """An encoded part of a curve. A whole piece replaces the curve."""

    key: str
    axis: str
    data: bytes
    is_whole: bool
    groups: bytes


def piece(key: str, axis: str, points: Points, *, is_whole: bool) -> Piece:
    """Encode a part of a curve."""
    n = len(points.values)
    data = struct.pack(f"<{2 * n}d", *points.places, *points.values)
    groups = bytearray(_GROUP.size * n if points.groups else 0)
    for index, (size, shift, mean) in points.groups.items():
        excess = mean - _base(points.values[index])
        if size + abs(shift) + abs(excess) < _LARGEST_FLOAT:
            _GROUP.pack_into(groups, _GROUP.size * index, size, shift, excess)
    return Piece(key, axis, data, is_whole, bytes(groups))


def points_in(data: Any, packed_groups: Any) -> Points | None:
    """Decode a piece, or return None if its data is malformed. Malformed groups are ignored."""
    if type(data) is not bytes or not data or len(data) % _POINT_BYTES:
        return None
    n = len(data) // _POINT_BYTES
    numbers = struct.unpack(f"<{2 * n}d", data)
    values = numbers[n:]
    groups = {}
    if type(packed_groups) is bytes and len(packed_groups) == _GROUP.size * n:
        for index, (size, shift, excess) in enumerate(_GROUP.iter_unpack(packed_groups)):
            if size > 0 and math.isfinite(size + shift + excess):
                groups[index] = Group(size, shift, _base(values[index]) + excess)
    return Points(numbers[:n], values, groups)


def _base(value: float) -> float:
    return value if math.isfinite(value) else 0.0


class Unplotted:
    """Counts the lines that differ only in their numbers.

    Attributes
    ----------
    reason : str
        A key of `HINTS` once there are enough such lines, and empty until then.
    is_watching : bool
        Whether further lines can still give a reason.
    """

    def __init__(self) -> None:
        self.reason = ""
        self.is_watching = True
        self._n_lines = 0
        self._forms: Counter[str] = Counter()
        self._lines: set[str] = set()

    def take(self, line: str, *, has_scores: bool) -> None:
        """Take a printed line."""
        self._n_lines += 1
        self.is_watching = self._n_lines < _MOST_LINES
        if len(line) > _LONGEST_LINE or not _DECIMAL.search(line) or _DATA.search(line):
            return
        if line in self._lines:
            return
        self._lines.add(line)
        form = _NUMBER.sub("0", line)
        self._forms[form] += 1
        if self._forms[form] >= _LEAST_LINES:
            self.reason = UNRELATED if has_scores else UNNAMED
            self.is_watching = False
