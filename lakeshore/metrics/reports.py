"""The values in a job's progress journal, and how to read them. This is a stored format.

Every value has the keys ``done``, ``total`` and ``note``, which are all that earlier releases wrote and read.
``done`` is None if there is no progress. Each commit ends with a *status*, so a reader of many jobs needs
only the last frames. A status may also have these keys:

- ``left``: the remaining seconds or None. Only captured progress has this key.
- ``usage``: the fields of `Usage`.
- ``latest``: ``[key, axis, x, value]`` for each metric.
- ``logged``: whether the job has called `run.log`, which discards the captured metrics.

Four other values may precede a status. The key that marks them comes first:

- ``{"points": pieces}``: the new points. A piece is ``[key, axis, data, is_whole]``. The data is all x values
  and then all y values, as little-endian doubles. A whole piece replaces the curve.
- ``{"outline": pieces}``: a coarse version of each whole curve, for readers of many jobs.
- ``{"saved": tag, "curves": positions}``: where the curves stood when the checkpoint with this tag was saved.
- ``{"drop": keys}``: the former keys of curves that were renamed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.metrics.numbers import MAX_KEYS, MAX_POINTS, Metric, Progress, as_float, is_number
from lakeshore.metrics.usage import Usage

OUTLINE_POINTS: Final = 64
_POINT_BYTES: Final = 16
_SMALL_BYTES: Final = 3800
"""The room for metrics in a status or an outline. `BasePlane.newest` omits frames above 4,096 bytes."""
_LARGE_BYTES: Final = 512 * 1024
"""The room in any other value. It must fit into one frame, since earlier releases read frames singly."""
_USAGE_TYPES: Final = frozenset({int, float, bool, type(None)})


def piece(key: str, axis: str, places: Sequence[float], points: Sequence[float], is_whole: bool) -> list[Any]:
    """Encode a part of a curve."""
    return [key, axis, struct.pack(f"<{2 * len(points)}d", *places, *points), is_whole]


def reports_of(
    progress: Progress | None,
    usage: Usage | None,
    *,
    points: list[list[Any]],
    mark: dict[str, Any] | None,
    outline: list[list[Any]],
    latest: list[list[Any]],
    is_logged: bool,
    renamed: Sequence[str] = (),
) -> list[dict[str, Any]]:
    """Return the values of one commit. Metrics that do not fit into one value are spread over several."""
    status: dict[str, Any] = {"done": None, "total": None, "note": None}
    if progress is not None:
        note = progress.note and progress.note.encode("utf-8", "replace").decode()
        status = {"done": progress.done, "total": progress.total, "note": note}
        if progress.is_captured:
            status["left"] = progress.left
    room = _SMALL_BYTES - len((status["note"] or "").encode())
    parts: list[dict[str, Any]] = [{"points": some} for some in _batches(points, _LARGE_BYTES)]
    parts += [mark] if mark else []
    parts += [{"drop": list(renamed)}] if renamed else []
    parts += [{"outline": some} for some in _batches(outline, room)]
    more = {} if usage is None else {"usage": list(usage)}
    parts += [{"latest": some, **more} for some in _batches(latest, room)] or [more]
    if is_logged:
        status["logged"] = True
    return [part | status for part in parts]


def _batches(entries: list[list[Any]], room: int) -> Iterator[list[list[Any]]]:
    batch: list[list[Any]] = []
    used = 0
    for entry in entries:
        size = len(entry[0].encode()) + 36 + (len(entry[2]) if type(entry[2]) is bytes else 0)
        if batch and used + size > room:
            yield batch
            batch, used = [], 0
        batch.append(entry)
        used += size
    if batch:
        yield batch


def reported_progress(value: Any) -> Progress | None:
    """Return the progress in a status, or None if it has none or is another value."""
    if type(value) is not dict or not is_number(value.get("done")):
        return None
    total, note, left = value.get("total"), value.get("note"), value.get("left")
    return Progress(
        as_float(value["done"]),
        as_float(total) if is_number(total) else None,
        note if isinstance(note, str) else None,
        float(left) if is_number(left) and 0 <= left < 2**63 else None,
        "left" in value,
    )


@dataclass(slots=True)
class Reported:
    """What one attempt of a job has written to its progress journal. Malformed values are ignored.

    Attributes
    ----------
    is_coarse : bool
        Whether this reader sees only a sample of the frames, and so uses the outlines instead of the points.
    curves : dict of str to Metric
        The logged or captured metrics.
    """

    is_coarse: bool = False
    curves: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None
    usage: Usage | None = None
    is_logged: bool = False

    def take(self, report: Any) -> None:
        """Apply one value of the journal."""
        if type(report) is not dict:
            return
        if report.get("logged") is True and not self.is_logged:
            self.is_logged, self.curves = True, {}
        if type(dropped := report.get("drop")) is list:
            self.curves = {key: metric for key, metric in self.curves.items() if key not in dropped}
        for key, axis, data, is_whole in _entries(report.get("outline" if self.is_coarse else "points")):
            if type(data) is bytes and data and not len(data) % _POINT_BYTES:
                n = len(data) // _POINT_BYTES
                values = struct.unpack(f"<{2 * n}d", data)
                if (metric := self._curve(key, axis, is_new=is_whole is True)) is not None:
                    metric.extend(values[:n], values[n:])
        for key, axis, place, value in _entries(report.get("latest")):
            if type(place) is float and is_number(value) and (metric := self._curve(key, axis)) is not None:
                if not metric.points or (self.is_coarse and place != metric.place):
                    metric.add(value, place)
                metric.value = value
        if "done" in report:
            self.progress = reported_progress(report)
            self.usage = _usage_in(report.get("usage")) or self.usage

    def _curve(self, key: str, axis: str, *, is_new: bool = False) -> Metric | None:
        metric = self.curves.get(key)
        if metric is None and len(self.curves) >= MAX_KEYS:
            return None
        if metric is None or is_new or metric.axis != axis:
            limit = 2 * OUTLINE_POINTS if self.is_coarse else MAX_POINTS
            metric = self.curves[key] = Metric(key, axis=axis, limit=limit)
        return metric

    def with_yielded(self, metrics: Mapping[str, Metric]) -> dict[str, Metric]:
        """Return the yielded metrics, followed by the reported ones that have other keys."""
        return {**metrics, **self.curves, **metrics} if self.curves else dict(metrics)

    def progress_or(self, yielded: Progress | None) -> Progress | None:
        """Return the progress to show: that of `run.progress`, else the yielded, else the captured one."""
        progress = self.progress
        return progress if progress is not None and not progress.is_captured else yielded or progress


def _entries(value: Any) -> list[list[Any]]:
    return [
        entry
        for entry in (value if type(value) is list else ())
        if type(entry) is list and len(entry) == 4 and type(entry[0]) is str and type(entry[1]) is str
    ]


def _usage_in(value: Any) -> Usage | None:
    if type(value) is not list or len(value) < 3 or None in value[:3]:
        return None
    fields = value[: len(Usage._fields)]
    is_valid = _USAGE_TYPES.issuperset(map(type, fields)) and all(0 <= (each or 0) < 2**63 for each in fields)
    return Usage(*fields) if is_valid else None
