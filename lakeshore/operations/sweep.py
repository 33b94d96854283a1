"""Reads many jobs into a table of their arguments, latest metrics and states.

The jobs are read together. If a job yields faster than it is polled, some of its values are skipped, but
never the last ones. Nothing is unpickled.
"""

from __future__ import annotations

import math
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Final

from msgpack import ExtType

from lakeshore import wire
from lakeshore.charts.columns import TEXT, argument_columns, result_columns
from lakeshore.errors import LakeshoreError
from lakeshore.metrics.names import Goal
from lakeshore.metrics.numbers import Metric, Progress, Yielded, add_numbers, number_of
from lakeshore.metrics.reports import Reported
from lakeshore.metrics.usage import Usage
from lakeshore.operations.frames import VALUE, frame_in, newest_of, starts_attempt, value_in
from lakeshore.operations.summary import run_time
from lakeshore.planes.base import Newest
from lakeshore.planes.contract import PROGRESS_SUFFIX, Plane
from lakeshore.planes.search import given_name
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import short_text
from lakeshore.wire.last_changes import LastChange, last_changes_in
from lakeshore.wire.origin import Origin
from lakeshore.wire.values import load_items, load_small

Frames = Sequence[tuple[int, bytes]]

_JOBS_AT_ONCE: Final = 400
"""Jobs per request. A control plane accepts 1,000 journals per request, and each job has two."""
RUNNING_FRAMES, ENDED_FRAMES = 2000, 40_000
"""The approximate number of frames that one poll reads for all running jobs and for all finished jobs."""
MOST_FRAMES: Final = 1000
"""The maximum number of frames read per job and poll."""
RESULT_BYTES: Final = 64 * 1024
"""The largest result that is fully unpacked. In a larger dict, only items up to `ITEM_BYTES` are read."""
ITEM_BYTES: Final = 64
POINTS: Final = 96
"""The maximum number of points in a curve of yielded values."""
_POINTS, _OUTLINE = b"\xa6points", b"\xa7outline"
"""The first key of two kinds of value in a progress journal. See `lakeshore.metrics.reports`."""
_HEAD: Final = 24
"""The first key of a frame's value is within this many bytes."""
_DEFINITION: Final = re.compile(r"^(?:@|def |async def |class ).*(?:\n(?:[ \t)].*|$))*", re.MULTILINE)
"""A decorator, a function or a class at the top level. Other statements may contain credentials."""
_SEARCHED_CHARACTERS: Final = 100_000


@dataclass(slots=True)
class SweepJob:
    """One job of a sweep.

    Attributes
    ----------
    row : dict or None
        The row from `Plane.get`, without the result. None if it has not been read or does not exist.
    name : str
        The name of the job or its function, or ``""`` for a plain payload.
    origin : Origin
        The notebook and the cell that submitted the job.
    definitions : str or None
        The code that its cell uses from other cells. See `definitions_in`.
    record : dict
        Its ``record`` option, which is untrusted. It is empty if the job has none.
    last_changes : dict
        The earlier jobs that last changed the variables which its cell reads.
    arguments : dict
        The arguments by name, except arrays and tables.
    unswept : set of str
        The parameters of a ``%%lakeshore run`` cell that ``--grid`` did not set.
    metrics : dict of str to Metric
        The yielded, logged and captured numbers, and the `result_columns`. A yielded value that is not a
        dict has the key ``"value"``. That and the result's columns hold a number or a short string.
    split_result : str
        The text of a result, such as a tuple, that `metrics` holds in several columns.
    progress : Progress or None
        The progress, while the job is running.
    usage : Usage or None
        The latest resource use, which includes the peak. None if the job has not been measured.
    is_complete : bool
        Whether the job has finished and been fully read, or does not exist.
    mark, cursor, progress_cursor, first
        The row version and journal positions read so far, and the sequence number of the attempt's first
        value.
    """

    id: str
    row: dict[str, Any] | None = None
    name: str = ""
    arguments: dict[str, Any] = field(default_factory=dict)
    unswept: set[str] = field(default_factory=set)
    metrics: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None
    is_complete: bool = False
    mark: int | None = None
    cursor: int = -1
    first: int = 0
    progress_cursor: int = -1
    usage: Usage | None = None
    split_result: str = ""
    origin: Origin = field(default_factory=Origin)
    definitions: str | None = None
    record: dict[str, Any] = field(default_factory=dict)
    last_changes: dict[str, LastChange] = field(default_factory=dict)
    _settings: dict[str, Any] | None = None
    _yielded: Yielded = field(default_factory=Yielded)
    _has_skipped: bool = False
    _reported: Reported = field(default_factory=lambda: Reported(is_coarse=True))

    @property
    def state(self) -> str:
        """The job's state, or ``""`` if there is no row."""
        return "" if self.row is None else str(self.row["state"])

    @property
    def title(self) -> str:
        """The name that the job was renamed to, or else its `name`."""
        return given_name((self.row or {}).get("tags")) or self.name

    @property
    def is_overdue(self) -> bool:
        """Whether the lease has expired according to the cached row. Heartbeats do not change the version."""
        return self.row is not None and (self.row["lease_expires_at"] or math.inf) < time.time()

    @property
    def settings(self) -> dict[str, Any]:
        """The `argument_columns`. They are computed only once, because a live panel reads them often."""
        if self._settings is None:
            self._settings = argument_columns(self.arguments)
        return self._settings

    @property
    def goals(self) -> dict[str, Goal]:
        """The goals that the job has stated, by key."""
        return self._reported.goals

    def latest(self, key: str) -> Any:
        """Return the latest value of a metric, or None if the job has none."""
        metric = self.metrics.get(key)
        return None if metric is None else metric.value

    def seconds(self, now: float) -> float | None:
        """Return the job's `run_time`, or None if there is no row."""
        return None if self.row is None else run_time(self.row, now)

    def take_row(self, row: dict[str, Any] | None) -> None:
        """Apply a changed row."""
        if row is None:
            self.row, self.is_complete = None, True
            return
        if self.row is not None and row["attempt"] < self.row["attempt"]:  # the job was requeued
            self._yielded.metrics, self.cursor, self.progress_cursor = {}, -1, -1
            self._reported = Reported(is_coarse=True)
        if "envelope" in row:
            self._take_envelope(row.pop("envelope"))
        if row["state"] != State.RUNNING:
            self._yielded.progress = self._reported.progress = None
        self.row = row

    def _take_envelope(self, data: bytes | None) -> None:
        try:
            envelope = wire.Envelope.from_bytes(data or b"", copy=False)
        except LakeshoreError:  # a plain payload
            return
        self.name = envelope.name.rpartition("<locals>.")[2]
        origin = Origin.of(envelope)
        self.origin = replace(origin, source=sys.intern(origin.source))  # thousands of jobs may share a cell
        self.arguments = envelope.arguments()
        self._settings = None
        self.definitions = definitions_in(envelope)
        record: object = envelope.cfg.get("record")
        self.record = record if isinstance(record, dict) else {}
        if "process" in envelope.cfg:
            self.last_changes = last_changes_in(envelope)
            swept = envelope.cfg.get("grid")
            self.unswept = self.arguments.keys() - (swept if type(swept) is dict else ())

    def take_frames(self, values: Frames, reports: Frames) -> None:
        """Apply frames from the journal of yielded values, and from the progress journal."""
        for seq, data in values:
            self._has_skipped |= seq > self.cursor + 1 and bool(self._yielded.metrics)
            self.cursor = seq
            if data.startswith(VALUE):
                self._take_value(frame_in(data).body, seq - self.first)
            elif starts_attempt(data):
                self._yielded, self.first = Yielded(), seq + 1
        for metric in self._yielded.metrics.values():
            metric.is_sample = self._has_skipped
        for seq, data in reports:
            self.progress_cursor = seq
            if starts_attempt(data):
                self._reported = Reported(is_coarse=True)
            elif _POINTS not in data[:_HEAD]:
                self._reported.take(value_in(data))
        reported = self._reported
        self.metrics, self.usage = reported.with_yielded(self._yielded.metrics), reported.usage
        self.progress = reported.progress_or(self._yielded.progress) if self.state == State.RUNNING else None

    def complete(self, values: Frames, reports: Frames) -> None:
        """Apply a sample of all frames of the finished job, which includes the last ones, and its result."""
        before, first, self._yielded.metrics = self._yielded.metrics, self.first, {}
        self._has_skipped = False
        self._reported = Reported(is_coarse=True)
        self.take_frames(values, _from_last_outline(reports))
        # If `first` has changed, the earlier metrics belong to another attempt.
        for key, metric in before.items() if self.first == first else ():
            if key not in self._yielded.metrics or self._yielded.metrics[key].index < metric.index:
                self.metrics[key] = metric
        self.take_result()
        self.is_complete = True

    def _take_value(self, value: Any, index: int) -> None:
        if type(value) in (wire.Pickled, wire.Stored):
            value = value.numbers or value
        if type(value) is dict:
            self._yielded.take(value, index, POINTS)
        elif (number := number_of(value)) is not None:
            add_numbers(self._yielded.metrics, {"value": number}, index, "", POINTS)
        elif text := _text(value):
            self._yielded.metrics["value"] = Metric("value", text, place=index, limit=POINTS, index=index)

    def take_result(self) -> None:
        """Add the numbers or the text of the job's result to the metrics."""
        packed = (self.row or {}).pop("result", None)
        if not packed:
            return
        try:
            value = load_small(packed) if len(packed) <= RESULT_BYTES else load_items(packed, ITEM_BYTES)
        except Exception:  # noqa: BLE001 - damaged bytes, written by another program
            return
        found = result_columns(value)
        for key, item in found.items():
            self.metrics.setdefault(key, Metric(key)).value = item
        if type(value) is not dict and "result" not in found and not getattr(value, "numbers", None):
            self.split_result = _text(value)


class Sweep:
    """Follows many jobs on one plane.

    Attributes
    ----------
    jobs : dict of str to SweepJob
        The jobs by id, in the given order.
    is_behind : bool
        Whether the last poll reached a size limit and left data for the next poll.
    """

    def __init__(self, plane: Plane, ids: Iterable[str]) -> None:
        self._plane = plane
        self.jobs = {id: SweepJob(id) for id in ids}
        self.is_behind = False

    @property
    def unfinished(self) -> list[SweepJob]:
        """The jobs that have not finished or have not been fully read."""
        return [job for job in self.jobs.values() if not job.is_complete]

    def follow_again(self, ids: Iterable[str]) -> None:
        """Read these jobs again from the start, for example after they were requeued."""
        self.jobs.update((id, SweepJob(id)) for id in ids)

    def poll(self) -> bool:
        """Read the latest changes, and return whether there were any."""
        self.is_behind = changed = False
        unfinished = self.unfinished
        most = min(MOST_FRAMES, max(2, RUNNING_FRAMES // max(1, len(unfinished))))
        for jobs in _parts(unfinished):
            changed |= self._read(jobs, most)
        ended = [job for job in unfinished if job.state in TERMINAL]
        most = min(MOST_FRAMES, max(64, ENDED_FRAMES // max(1, len(ended))))
        for jobs in _parts(ended):
            self._complete(jobs, most)
        return changed

    def _read(self, jobs: list[SweepJob], most: int) -> bool:
        cursors: dict[str, int] = {}
        for job in jobs:
            if job.state in ("", State.RUNNING):
                cursors[job.id] = job.cursor
                cursors[job.id + PROGRESS_SUFFIX] = job.progress_cursor
        news = self._newest({job.id: -1 if job.is_overdue else job.mark for job in jobs}, cursors, most)
        for job in jobs:
            if job.id in news.rows:
                job.mark, row = news.rows[job.id]
                job.take_row(None if row is None else dict(row))
            values, reports = news.journals.get(job.id, ()), news.journals.get(job.id + PROGRESS_SUFFIX, ())
            if values or reports or job.id in news.rows:
                job.take_frames(values, () if job.state in TERMINAL else reports)
        return bool(news.rows or news.journals)

    def _complete(self, jobs: list[SweepJob], most: int) -> None:
        """Reread the journals of finished jobs, sampled evenly over the whole run and including the end."""
        news = self._newest(
            {}, {job.id + suffix: -1 for job in jobs for suffix in ("", PROGRESS_SUFFIX)}, most
        )
        if not news.is_all:  # the answer stops at some journal, so later jobs may have more than it shows
            jobs = jobs[: _n_answered(jobs, news)]
        for job in jobs:
            job.complete(news.journals.get(job.id, ()), news.journals.get(job.id + PROGRESS_SUFFIX, ()))

    def _newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        news = newest_of(self._plane, rows, journals, most=most)
        self.is_behind |= not news.is_all
        return news


def _n_answered(jobs: list[SweepJob], news: Newest) -> int:
    """Return how many of the first jobs have both of their journals in a partial answer."""
    for n, job in reversed(list(enumerate(jobs))):
        if job.id + PROGRESS_SUFFIX in news.journals:
            return n + 1
        if job.id in news.journals:
            return n
    return 0


def _from_last_outline(reports: Frames) -> Frames:
    """Drop the frames before the last outline, which replaces everything that they add to the curves."""
    start = 0
    for n, (_, data) in enumerate(reports):
        if _OUTLINE in data[:_HEAD] and n and _OUTLINE not in reports[n - 1][1][:_HEAD]:
            start = n
    return reports[start:]


def _parts(jobs: list[SweepJob]) -> Iterator[list[SweepJob]]:
    return (jobs[start : start + _JOBS_AT_ONCE] for start in range(0, len(jobs), _JOBS_AT_ONCE))


def _text(value: Any) -> str:
    """Return a value as a truncated string, or "" for None, an array, a table or another object."""
    return "" if value is None or type(value) is ExtType else short_text(value)[:TEXT]


def metric_keys(jobs: Iterable[SweepJob]) -> list[str]:
    """Return the keys of all metrics, except for one that only repeats the argument with the same name."""
    metrics: dict[str, bool] = {}
    for job in jobs:
        for key, metric in job.metrics.items():
            says_more = key not in job.arguments or job.arguments[key] != metric.value
            metrics[key] = metrics.get(key, False) or says_more
    return [key for key, says_more in metrics.items() if says_more]


def definitions_in(envelope: wire.Envelope) -> str | None:
    """Return the definitions in the other cells that a job needs, and the versions of the user's modules.

    Return None if they are unknown, because the job is not that of a magic.
    """
    try:
        if "process" not in envelope.cfg:
            own = envelope.cfg["origin"]["source"]
            found = (_definitions(text) for *_, text in envelope.fn["sources"])
            return sys.intern("\n".join(sorted(text for text in found if not _is_part(text, own))))
        cell: Any = load_small(bytes(envelope.kwargs))["cell"]
        texts = [text for file, (_, text) in cell["sources"].items() if file != cell["file"]]
        modules = cell["identity"].get("used_modules", {})
        versions = [f"import {name}  # version {digest.hex()[:8]}" for name, digest in modules.items()]
        # Their order in the notebook is not known, and running a cell again gives it another number.
        parts = [*sorted(versions), *sorted(map(_definitions, texts))]
    except Exception:  # noqa: BLE001 - an outline, or bytes that another program wrote
        return None
    return sys.intern("\n".join(parts))


def _is_part(text: str, cell: str) -> bool:
    return all(line in cell for line in text.split("\n"))


@lru_cache(maxsize=64)  # the jobs of a sweep have the same cells
def _definitions(text: str) -> str:
    return "\n".join(map(str.rstrip, _DEFINITION.findall(text[:_SEARCHED_CHARACTERS])))
