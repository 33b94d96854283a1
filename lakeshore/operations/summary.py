"""Summaries of jobs, queues and schedules: what the command line, the magics and the web page display.

To display a new field, add it to `JobSummary` and to `JOB_COLUMNS`. It then appears in ``ls``, and optionally
in ``show``, both in the shell and in notebooks.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.base.text import age, first_line, one_line, precise_duration, timestamp, visible
from lakeshore.errors import NotSupported, UnpackError
from lakeshore.metrics.reports import Reported
from lakeshore.operations.members import Members
from lakeshore.operations.metrics import status_of
from lakeshore.operations.ownership import typed_key
from lakeshore.operations.records import record_text
from lakeshore.operations.saving import CELL_TAG, Saving, saving_of
from lakeshore.operations.status import limits_of, limits_text, needs_of, open_needs
from lakeshore.planes.base import OUTLINED_BYTES
from lakeshore.planes.contract import Need, Plane
from lakeshore.planes.kernel_queues import kernel_of
from lakeshore.planes.limits import Limits
from lakeshore.planes.requirements import PYTHON, Requirements
from lakeshore.planes.search import given_name, is_name_tag
from lakeshore.planes.workers import absence, problem_of
from lakeshore.states import State
from lakeshore.wire import resumable
from lakeshore.wire.content import shown_size
from lakeshore.wire.large import take_args
from lakeshore.wire.origin import Origin

if TYPE_CHECKING:
    from lakeshore.metrics.usage import Usage
    from lakeshore.planes.schedules import Schedule

_READ_WHOLE: Final = 256 * 1024
"""An envelope with more bytes is reduced to an outline before it is decoded."""
_CELL_CHARACTERS: Final = 80
"""Maximum length of free text in a table cell."""
_FIELD_CHARACTERS: Final = 1000
"""Maximum length of the arguments and of the options in ``show``."""
_INTERNAL_OPTIONS: Final = (
    "params",
    "shown",
    "origin",
    "sweep",
    "fingerprint",
    "record",
    "process",
    "keep",
    "files",
    "standby",
    "own_workers",
    "kernel",
    "holder",
    "lazy_content",
    "hash_seed",
    "grid",
    "background",
    "predecessors",
)
"""Entries of a job's `cfg` that lakeshore sets itself."""
_LABELS: Final = {"losses": "lost workers"}
"""The labels in ``show`` that differ from the field's name."""
CODE_FIELDS: Final = ("source", "function source", "traceback")
"""The fields of ``show`` that span several lines."""
_MOST_PACKAGES: Final = 30
_LONGEST_ENTRY: Final = 60


# Jobs


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSummary:
    """A job's row, together with the values that front ends derive from it.

    The strings may contain control characters, so a front end must escape them.

    Attributes
    ----------
    row : mapping
        The row that the plane returned.
    name : str
        The job's name, or else its function's name. Empty for a plain payload.
    call : str
        The name with the arguments, such as ``fit(0.1, rounds=40)``, or with a line of the job's cell.
    origin : Origin
        The notebook and the cell that submitted the job.
    sweep : Members or None
        The sweep that the job belongs to.
    tags : list of str
        The job's tags, without lakeshore's internal ones.
    run_time : float or None
        See `run_time`.
    waits_for : list of Need
        The dependencies that a queued job is still waiting for.
    due : str
        When a queued job can start, such as ``after train +2`` or ``in 5 min``. Empty if it can start now.
    problem : str or None
        The job's error, or the reason why a running job makes no progress.
    """

    row: Mapping[str, Any]
    name: str
    call: str
    origin: Origin
    sweep: Members | None
    tags: list[str]
    run_time: float | None
    waits_for: list[Need]
    due: str
    problem: str | None

    @property
    def took(self) -> str:
        """The formatted run time, or an empty string."""
        return run_time_text(self.run_time)

    def usage_text(self, usage: Usage | None) -> str:
        """Describe the job's resource use: the current use if a worker is running it, and else the peak."""
        is_running = self.row["state"] == State.RUNNING and self.run_time is not None
        return "" if usage is None else usage.text(is_running=is_running)

    def details(self) -> dict[str, str]:
        """Return the non-empty columns that ``show`` displays in addition to the row."""
        cells = {column.heading: column.text(self) for column in JOB_COLUMNS if column.in_show}
        return {heading: text for heading, text in cells.items() if text}


class Column(NamedTuple):
    """A column of ``ls``.

    Attributes
    ----------
    heading : str
        The column's name.
    text : callable
        Returns one job's cell, as a single line without control characters.
    optional : bool
        Whether the column is omitted if all its cells are empty.
    in_show : bool
        Whether ``show`` displays the value too.
    drop_order : int or None
        A narrow terminal drops the columns with the lowest numbers first. None means never.
    """

    heading: str
    text: Callable[[JobSummary], str]
    optional: bool = False
    in_show: bool = False
    drop_order: int | None = None


def _cell(text: str | None) -> str:
    return first_line(text or "", _CELL_CHARACTERS)


JOB_COLUMNS: Final = (
    Column("id", lambda job: one_line(job.row["id"])),
    Column("job", lambda job: _cell(job.call), optional=True, in_show=True, drop_order=8),
    Column("owner", lambda job: _cell(job.row.get("owner")), optional=True),
    Column("notebook", lambda job: _cell(job.origin.notebook), optional=True, drop_order=7),
    Column("queue", lambda job: one_line(job.row["queue"]), drop_order=9),
    Column("state", lambda job: str(job.row["state"])),
    Column("tags", lambda job: one_line(", ".join(job.tags)), optional=True, drop_order=5),
    Column("due", lambda job: _cell(job.due), optional=True, in_show=True),
    Column("attempt", lambda job: str(job.row["attempt"]), drop_order=1),
    Column("submitted", lambda job: age(job.row["submitted_at"]), drop_order=4),
    Column("took", lambda job: job.took, in_show=True, drop_order=3),
    Column("key", lambda job: _cell(typed_key(job.row)), optional=True, drop_order=2),
    Column("error", lambda job: _cell(job.problem), drop_order=6),
)
"""The columns of `lakeshore ls` and `%lakeshore ls`."""


def summarize(plane: Plane, row: Mapping[str, Any], *, row_only: bool = False) -> JobSummary:
    """Return the summary of the job in `row`.

    With `row_only`, the plane is not queried, so the name, call, origin and dependencies are empty.
    """
    now, is_queued = time.time(), row["state"] == State.QUEUED
    envelope = None if row_only else listed_envelope(plane, row["id"])
    needs = open_needs(plane, row["id"]) if is_queued and not row_only else []
    due = ""
    if needs:
        more = f" +{len(needs) - 1}" if len(needs) > 1 else ""
        due = f"after {_short(name_of(plane, needs[0].id) or needs[0].id)}{more}"
    elif is_queued and (row.get("not_before") or 0.0) > now:
        due = age(row["not_before"])
    renamed = given_name(row.get("tags"))
    return JobSummary(
        row=row,
        name=renamed or ("" if envelope is None else envelope.name),
        call=call_of(envelope, renamed),
        origin=Origin() if envelope is None else Origin.of(envelope),
        sweep=Members.of(envelope),
        tags=shown_tags(row.get("tags")),
        run_time=run_time(row, now),
        waits_for=needs,
        due=due,
        problem=problem_of(row),
    )


def job_table(jobs: Sequence[JobSummary]) -> list[dict[str, str]]:
    """Return the cells of ``ls`` for each job, by heading."""
    columns = {column: [column.text(job) for job in jobs] for column in JOB_COLUMNS}
    shown = {column.heading: cells for column, cells in columns.items() if any(cells) or not column.optional}
    return [dict(zip(shown, cells, strict=True)) for cells in zip(*shown.values(), strict=True)]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDetails:
    """Everything that ``show`` displays about a job.

    Attributes
    ----------
    summary : JobSummary
        The values that ``ls`` displays too.
    needs : list of dict
        All dependencies, including the finished ones, with the fields of `Need`.
    origin : Origin
        The notebook and the cell. Unlike the summary's origin, it is also known for a very large job.
    call : dict
        The ``function``, ``transport``, ``arguments``, ``options``, ``packages`` and ``record``, where known.
    function_source : str or None
        The source of the job function, if it was sent with the job.
    usage : Usage or None
        The job's latest use of processors, memory and GPUs, if it has been measured.
    saving : Saving
        What a cell's job has reported about its snapshots.
    lacks_space : bool
        Whether the job last reported that it is waiting for disk space.
    """

    summary: JobSummary
    needs: list[dict[str, Any]]
    origin: Origin
    call: dict[str, Any]
    function_source: str | None
    usage: Usage | None
    saving: Saving
    lacks_space: bool = False

    @property
    def is_waiting(self) -> bool:
        """Whether the job is queued, lacks disk space or has lost its worker. ``show`` then explains why."""
        state = self.summary.row["state"]
        if state == State.RUNNING and self.lacks_space:
            return True
        return bool(state == State.QUEUED or (state == State.RUNNING and self.summary.run_time is None))

    def fields(self, why: object, program: str) -> dict[str, str]:
        """Return the non-empty fields of ``show`` by label, without control characters.

        `why` explains the job's state, or is None. `program` is ``lakeshore`` or ``%lakeshore``.
        """
        job, row = self.summary, with_readable_times(self.summary.row)
        result, traceback = row.pop("result", None), row.pop("traceback", None)
        values = {
            "id": row["id"],
            "name": job.name,
            "owner": row.get("owner"),
            **row,
            "key": typed_key(row),
            "tags": ", ".join(row.get("tags") or ()),
            **job.details(),
            "usage": job.usage_text(self.usage),
            "snapshot": self.saving.text(job.row),
            "notes": "; ".join(self.saving.notes()),
            "needs": ", ".join(f"{need['id']} {need['state'] or 'deleted'}" for need in self.needs),
            "why": why,
            "notebook": self.origin.path,
            "cell": self.origin.cell,
            **{name: one_line(str(value), _FIELD_CHARACTERS) for name, value in self.call.items()},
        }
        if result is not None:
            values["result"] = f"{shown_size(result):,} bytes; see: {program} result {row['id']}"
        cell = self.origin.source
        code = (cell, source_beside(self.function_source, cell), traceback or "")
        texts = {
            **{name: one_line(str(value)) for name, value in values.items() if value is not None},
            **{name: visible(text).rstrip() for name, text in zip(CODE_FIELDS, code, strict=True)},
        }
        return {_LABELS.get(name, name): text for name, text in texts.items() if text}


def describe(plane: Plane, row: Mapping[str, Any]) -> JobDetails:
    """Return the details of the job in `row`."""
    call: dict[str, Any] = {}
    origin, source = Origin(), None
    try:
        job = summarize(plane, row)
        envelope = wire.Envelope.from_bytes(plane.envelope(row["id"]) or b"")
    except NotSupported:  # a legacy control plane does not return envelopes
        job = summarize(plane, row, row_only=True)
    except UnpackError:
        is_resumable = False
        call = {"transport": "a plain payload (not a function call), for a program that claims jobs itself"}
    else:
        fn = envelope.fn
        is_resumable = resumable.resumes(fn)
        origin, source = Origin.of(envelope), fn.get("source")
        call = {
            "function": fn.get("where") or f"{fn.get('module')}:{fn.get('qualname')}",
            "transport": resumable.to_load(fn).get("kind"),
            "arguments": envelope.arguments(),
            "options": {name: value for name, value in envelope.cfg.items() if name not in _INTERNAL_OPTIONS},
            "packages": packages_text(fn, envelope.cfg.get("record")),
            "record": record_text(envelope.cfg.get("record")),
        }
    if "private" in row:
        call, row = {}, {**row, "result": None}
        job = replace(job, row=row)
    reported = Reported() if row.get("started_at") is None else status_of(plane, row["id"])
    return JobDetails(
        summary=job,
        needs=[need._asdict() for need in needs_of(plane, row["id"])],
        origin=origin,
        call={name: value for name, value in call.items() if value},
        function_source=source if isinstance(source, str) else None,
        usage=reported.usage,
        lacks_space=reported.waiting is not None,
        saving=saving_of(plane, row, is_resumable_call=is_resumable),
    )


def source_beside(function: object, cell: str) -> str:
    """Return the job function's source, or an empty string if there is none or the cell contains it."""
    if not isinstance(function, str):
        return ""
    lines = (line for line in function.split("\n") if "# %%lakeshore" not in line)  # a whole cell's header
    return "" if all(line.strip() in cell for line in lines) else function


def run_time(row: Mapping[str, Any], now: float) -> float | None:
    """Return the seconds that a job ran, or has run so far.

    Return None if the job never started, is queued again, or has lost its worker.
    """
    if row.get("started_at") is None or row["state"] == State.QUEUED or absence(row, now):
        return None
    return max(0.0, float((row.get("finished_at") or now) - row["started_at"]))


def run_time_text(seconds: float | None) -> str:
    """Format a `run_time` for a table. None gives an empty cell."""
    return "" if seconds is None else precise_duration(seconds)


def call_of(envelope: wire.Envelope | None, renamed: str = "") -> str:
    """Return a job's call, such as ``fit(0.1, rounds=40)``, or an empty string for a plain payload.

    Arrays and other objects are not decoded, because a server calls this function too. `renamed` replaces
    the job's name.
    """
    if envelope is None or not envelope.name:
        return renamed
    return Origin.of(envelope).title((renamed or _short(envelope.name)) + envelope.arguments_text())


def _short(name: str) -> str:
    """Return the name of a nested function without the names of the enclosing functions."""
    return name.rpartition("<locals>.")[2]


_INTERNAL_TAG: Final = f"{CELL_TAG}|(unfetched|fetching|submitter):[0-9a-f]+"


def shown_tags(tags: Iterable[str] | None) -> list[str]:
    """Return a job's tags without the internal ones, such as those that identify its cell or name it."""
    return [tag for tag in tags or () if not (re.fullmatch(_INTERNAL_TAG, tag) or is_name_tag(tag))]


def with_readable_times(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a row in which each Unix time is formatted as a date and an age."""
    times = (name for name in row if (name.endswith("_at") or name == "not_before") and row[name] is not None)
    return {**row, **{name: f"{timestamp(row[name])} ({age(row[name])})" for name in times}}


def name_of(plane: Plane, id: str) -> str | None:
    """Return a job's name or its function's name, or None for a plain payload or an unreadable envelope."""
    envelope = listed_envelope(plane, id)
    return None if envelope is None else envelope.name or None


def listed_envelope(plane: Plane, id: str) -> wire.Envelope | None:
    """Return a job's envelope, or an outline if it is large. Return None for a plain payload."""
    return outlined(plane.envelope(id) or b"")


def is_resumable_call(plane: Plane, id: str) -> bool:
    """Return whether a job is a call that was submitted with the option ``resume``."""
    envelope = listed_envelope(plane, id)
    return envelope is not None and resumable.resumes(envelope.fn)


def outlined(data: bytes) -> wire.Envelope | None:
    """Decode an envelope like `listed_envelope`."""
    try:
        if len(data) > _READ_WHOLE:
            from lakeshore.wire.arguments import outline  # a submit does not need this module

            if len(take_args(data)[0]) > OUTLINED_BYTES:
                return None
            data = outline(data) or b""
        return wire.Envelope.from_bytes(data)
    except UnpackError:
        return None


# Queues


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """A queue's name, its number of jobs in each state, and its limits."""

    name: str
    counts: dict[str, int]
    limits: Limits

    @property
    def limits_text(self) -> str:
        """The formatted limits, or an empty string."""
        return limits_text(self.limits)


def summarize_queues(
    plane: Plane, counts: Mapping[str, Mapping[str, int]] | None = None
) -> list[QueueSummary]:
    """Return the queues that have jobs or limits, sorted by name. `counts` is a cached `Plane.queues`.

    The queue of a durable kernel is left out unless its job is queued or running.
    """
    counts, limits = plane.queues() if counts is None else counts, limits_of(plane)
    return [
        QueueSummary(
            name,
            {str(state): counts.get(name, {}).get(state, 0) for state in State},
            limits.get(name, Limits()),
        )
        for name in sorted({*counts, *limits})
        if name in limits or not kernel_of(name) or any(map(counts[name].get, (State.QUEUED, State.RUNNING)))
    ]


def queue_table(queues: Sequence[QueueSummary]) -> list[dict[str, Any]]:
    """Return the cells of ``queues`` for each queue. The column ``limits`` is omitted if it is empty."""
    has_limits = any(queue.limits_text for queue in queues)
    return [
        {"queue": queue.name, **queue.counts, **({"limits": queue.limits_text} if has_limits else {})}
        for queue in queues
    ]


# Schedules


def schedule_row(plane: Plane, schedule: Schedule) -> dict[str, Any]:
    """Return a schedule's fields without its envelope, plus ``last_state``, the state of its latest job."""
    row = asdict(schedule)
    del row["envelope"]
    last = plane.get(schedule.last_id) if schedule.last_id else None
    return {**row, "last_state": last and last["state"]}


def schedule_cells(schedule: Schedule, row: Mapping[str, Any]) -> dict[str, str]:
    """Return the cells of ``schedules`` by heading, for a schedule and its `schedule_row`."""
    return {
        "name": one_line(schedule.name),
        "job": _cell(call_of(outlined(schedule.envelope))),
        **{name: one_line(row[name]) for name in ("queue", "cron", "tz")},
        "next": next_run(row),
        "last job": str(row["last_state"] or ""),
        "last id": one_line(row["last_id"] or ""),
    }


def next_run(row: Mapping[str, Any]) -> str:
    """Return the next run time of a `schedule_row`, in the schedule's time zone, or ``paused``."""
    return "paused" if row["paused"] else f"{timestamp(row['next_at'], tz=row['tz'])} ({age(row['next_at'])})"


def versions_of(fn: Mapping[str, Any], record: object = None) -> dict[str, str]:
    """Return the submitter's versions of Python and of the packages in an envelope's `fn` and `record`."""
    needed = Requirements.of(fn)
    versions = {PYTHON: needed.python} | {each.name: each.version for each in needed.packages}
    match record:
        case {"packages": dict(more)}:
            versions |= {str(name): str(version) for name, version in more.items()}
    return {name: version for name, version in versions.items() if name and version}


def packages_text(fn: Mapping[str, Any], record: object = None) -> str:
    """Return `versions_of` as ``Python 3.12.4, numpy 2.1.0``, or "" if none is stored."""
    entries = [one_line(" ".join(each), _LONGEST_ENTRY) for each in versions_of(fn, record).items()]
    if len(entries) > _MOST_PACKAGES:
        entries[_MOST_PACKAGES:] = [f"and {len(entries) - _MOST_PACKAGES} more"]
    return ", ".join(entries)
