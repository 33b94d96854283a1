"""Reads many jobs into a table of their arguments, latest metrics and states.

The jobs are read together. If a job yields faster than it is polled, some of its values are skipped, but
never the last ones. Nothing is unpickled.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from msgpack import ExtType

from lakeshore import wire
from lakeshore.errors import LakeshoreError, NotSupported, UnknownInvocation
from lakeshore.metrics.numbers import (
    Metric,
    Progress,
    add_numbers,
    number_of,
    reported_progress,
    yielded_progress,
)
from lakeshore.planes.base import Newest, capabilities, newest_of_each
from lakeshore.planes.contract import Plane
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import short_text
from lakeshore.wire.values import load_items, load_small

if TYPE_CHECKING:
    import pandas

JOBS_AT_ONCE: Final = 400
"""Jobs per request. A control plane accepts 1,000 journals per request, and each job has two."""
RUNNING_FRAMES, ENDED_FRAMES = 2000, 40_000
"""The approximate number of frames that one poll reads for all running jobs and for all finished jobs."""
TEXT: Final = 200
"""The maximum number of characters kept of a non-numeric value."""
MOST_FRAMES: Final = 1000
"""The maximum number of frames read per job and poll."""
RESULT_BYTES: Final = 64 * 1024
"""The largest result that is fully unpacked. In a larger dict, only items up to `ITEM_BYTES` are read."""
ITEM_BYTES: Final = 64
_VALUE, _BEGIN = b"\x94\x00", b"\x94\x02"
"""The prefixes of a VALUE frame and of a BEGIN frame, which starts an attempt or a large value."""


@dataclass(slots=True)
class SweepJob:
    """One job of a sweep.

    Attributes
    ----------
    row : dict or None
        The row from `Plane.get`, without the result. None if it has not been read or does not exist.
    name : str
        The name of the job or its function, or ``""`` for a plain payload.
    arguments : dict
        The arguments by name, except arrays and tables.
    metrics : dict of str to Metric
        The numbers in yielded dicts and in a dict result. A yielded value that is not a dict has the key
        ``"value"``, and such a result has the key ``"result"``. These two hold a number or a short string.
    progress : Progress or None
        The progress, while the job is running.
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
    metrics: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None
    is_complete: bool = False
    mark: int | None = None
    cursor: int = -1
    first: int = 0
    progress_cursor: int = -1

    @property
    def state(self) -> str:
        """The job's state, or ``""`` if there is no row."""
        return "" if self.row is None else str(self.row["state"])

    @property
    def is_overdue(self) -> bool:
        """Whether the lease has expired according to the cached row. Heartbeats do not change the version."""
        return self.row is not None and (self.row["lease_expires_at"] or math.inf) < time.time()

    def seconds(self, now: float) -> float | None:
        """Return the run time of the latest attempt, or None if the job has not started."""
        row = self.row
        if row is None or row["started_at"] is None:
            return None
        return max(0.0, float((row["finished_at"] or now) - row["started_at"]))

    def take_row(self, row: dict[str, Any] | None) -> None:
        """Apply a changed row."""
        if row is None:
            self.row, self.is_complete = None, True
            return
        if self.row is not None and row["attempt"] < self.row["attempt"]:  # the job was requeued
            self.metrics, self.cursor, self.progress_cursor = {}, -1, -1
        if "envelope" in row:
            self.name, self.arguments = _call_in(row.pop("envelope"))
        if row["state"] != State.RUNNING:
            self.progress = None
        self.row = row

    def take_values(self, frames: list[tuple[int, bytes]]) -> None:
        """Apply frames from the journal of yielded values."""
        for seq, data in frames:
            self.cursor = seq
            if data.startswith(_VALUE):
                self._take_value(_frame_in(data).body, seq - self.first)
            elif data.startswith(_BEGIN) and "attempt" in (_frame_in(data).meta or {}):
                self.metrics, self.progress, self.first = {}, None, seq + 1

    def take_progress(self, frames: list[tuple[int, bytes]]) -> None:
        """Apply frames from the journal that `run.progress` writes."""
        self.progress_cursor = frames[-1][0]
        self.progress = reported_progress(_frame_in(frames[-1][1]).body) or self.progress

    def _take_value(self, value: Any, place: int) -> None:
        if type(value) in (wire.Pickled, wire.Stored):
            value = value.numbers or value
        if type(value) is dict:
            progress, key = yielded_progress(value)
            self.progress = progress or self.progress
            add_numbers(self.metrics, value, place, key)
        elif (number := number_of(value)) is not None:
            self.metrics.setdefault("value", Metric("value")).add(number, place)
        elif text := _text(value):
            self.metrics["value"] = Metric("value", text, place=place)

    def take_result(self) -> None:
        """Add the numbers or the text of the job's result to the metrics."""
        packed = (self.row or {}).pop("result", None)
        if not packed:
            return
        try:
            value = load_small(packed) if len(packed) <= RESULT_BYTES else load_items(packed, ITEM_BYTES)
        except Exception:  # noqa: BLE001 - damaged bytes, written by another program
            return
        if isinstance(value, wire.Pickled | wire.LargeResult | wire.Stored):
            value = value.numbers or value
        for key, item in (value if type(value) is dict else {"result": value}).items():
            if type(key) is str and (number := number_of(item)) is not None:
                self.metrics.setdefault(key, Metric(key)).value = number
        if type(value) is not dict and number_of(value) is None and (text := _text(value)):
            self.metrics["result"] = Metric("result", text)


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
        self._plane = capabilities(plane)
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
                cursors[f"{job.id}.progress"] = job.progress_cursor
        news = self._newest({job.id: -1 if job.is_overdue else job.mark for job in jobs}, cursors, most)
        for job in jobs:
            if job.id in news.rows:
                job.mark, row = news.rows[job.id]
                job.take_row(None if row is None else dict(row))
            if frames := news.journals.get(job.id):
                job.take_values(frames)
            if job.state == State.RUNNING and (frames := news.journals.get(f"{job.id}.progress")):
                job.take_progress(frames)
        return bool(news.rows or news.journals)

    def _complete(self, jobs: list[SweepJob], most: int) -> None:
        """Reread the values of finished jobs, sampled evenly over the whole run and including the last."""
        news = self._newest({}, {job.id: -1 for job in jobs}, most)
        for job in jobs:
            if job.id not in news.journals and not news.is_all:
                continue
            before, first, job.metrics = job.metrics, job.first, {}
            job.take_values(news.journals.get(job.id, []))
            # If `first` has changed, the earlier metrics belong to another attempt.
            for key, metric in before.items() if job.first == first else ():
                if key not in job.metrics or job.metrics[key].place < metric.place:
                    job.metrics[key] = metric
            job.take_result()
            job.progress, job.is_complete = None, True

    def _newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        try:
            news = self._plane.newest(rows, journals, most=most)
        except NotSupported:  # an older control plane
            news = newest_of_each(self._plane, rows, journals, most=most)
        self.is_behind |= not news.is_all
        return news


def _parts(jobs: list[SweepJob]) -> Iterator[list[SweepJob]]:
    return (jobs[start : start + JOBS_AT_ONCE] for start in range(0, len(jobs), JOBS_AT_ONCE))


def _call_in(data: bytes | None) -> tuple[str, dict[str, Any]]:
    """Return the name and the arguments in an envelope."""
    try:
        envelope = wire.Envelope.from_bytes(data or b"", copy=False)
    except LakeshoreError:
        return "", {}
    return envelope.name.rpartition("<locals>.")[2], envelope.arguments()


def _frame_in(data: bytes) -> wire.Frame:
    try:
        return wire.Frame.from_bytes(bytes(data))  # without its content
    except LakeshoreError:
        return wire.Frame(wire.FrameKind.VALUE, 0)


def _text(value: Any) -> str:
    """Return a value as a truncated string, or "" for None, an array, a table or another object."""
    return "" if value is None or type(value) is ExtType else short_text(value)[:TEXT]


def columns(jobs: Iterable[SweepJob]) -> tuple[list[str], list[str]]:
    """Return the names of all arguments, and the keys of all metrics.

    A metric that only repeats the argument with the same name is omitted.
    """
    arguments: dict[str, None] = {}
    metrics: dict[str, bool] = {}
    for job in jobs:
        arguments.update(dict.fromkeys(job.arguments))
        for key, metric in job.metrics.items():
            says_more = key not in job.arguments or job.arguments[key] != metric.value
            metrics[key] = metrics.get(key, False) or says_more
    return list(arguments), [key for key, says_more in metrics.items() if says_more]


def table(plane: Plane, ids: str | Iterable[str | Mapping[str, Any]]) -> pandas.DataFrame:
    """Return jobs as a table; see `SyncQueue.table`."""
    try:
        import pandas
    except ImportError:
        raise NotSupported(
            "pandas is required to build the table, but it is not installed. Run: pip install pandas"
        ) from None
    jobs_or_rows = [ids] if isinstance(ids, str) else ids
    sweep = Sweep(plane, [str(job["id"]) if isinstance(job, Mapping) else job for job in jobs_or_rows])
    now = time.time()
    sweep.poll()
    while sweep.is_behind:
        sweep.poll()
    jobs = list(sweep.jobs.values())
    for job in jobs:
        if job.row is None:
            raise UnknownInvocation(
                f"cannot build the table: job {job.id!r} not found. Check the id and the plane."
            )
    arguments, metrics = columns(jobs)
    table: dict[str, list[Any]] = {}

    def add(name: str, values: Iterable[Any]) -> None:
        while name in (*table, "state", "seconds", "error"):
            name += "_"
        table[name] = list(values)

    for name in arguments:
        add(name, (job.arguments.get(name) for job in jobs))
    for key in metrics:
        add(key, (job.metrics[key].value if key in job.metrics else None for job in jobs))
    rows = [job.row or {} for job in jobs]
    table["state"] = [row["state"] for row in rows]
    table["seconds"] = [job.seconds(now) for job in jobs]
    table["error"] = [row["error"] for row in rows]
    return pandas.DataFrame(table, index=pandas.Index(sweep.jobs, name="id"))
