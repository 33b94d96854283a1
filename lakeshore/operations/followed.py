"""Keep the readers of the jobs that were viewed last, so that refreshing a view reads only what is new."""

from __future__ import annotations

import contextlib
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, TypeVar

from lakeshore import wire
from lakeshore.base.locks import Lock
from lakeshore.errors import UnknownInvocation, UnpackError
from lakeshore.metrics.names import Goal
from lakeshore.metrics.numbers import Metric, Progress
from lakeshore.metrics.usage import Usage
from lakeshore.operations.comparison import ROWS, Arrangement, Comparison, compare
from lakeshore.operations.metrics import JobMetrics
from lakeshore.operations.runs import Runs, runs_of_cell
from lakeshore.operations.scores import ExtremesReader
from lakeshore.operations.status import changed_rows
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.sweep import Sweep, SweepJob
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.files import job_key
from lakeshore.states import TERMINAL
from lakeshore.wire.origin import Origin
from lakeshore.wire.parcel_records import Kind

T = TypeVar("T")
READ_SECONDS: Final = 0.5
"""How long one call reads a backlog. Later calls continue."""
_JOBS, _GROUPS = 48, 8
"""How many readers are kept: for the curves of single jobs, and of each other kind."""
LISTED: Final = 200
"""The maximum number of variables, and of files, that are listed."""
_CODE: Final = ("class", "function")


class Measured(NamedTuple):
    """What a job has reported, and whether it has values that have not been read yet."""

    curves: dict[str, Metric]
    goals: dict[str, Goal]
    progress: Progress | None
    usage: Usage | None
    is_behind: bool


@dataclass(slots=True)
class _Job:
    """The reader of a job's metrics, and the state of the finished job that it has read completely."""

    metrics: JobMetrics
    read_at: tuple[Any, ...] = ()


class _Group(NamedTuple):
    """The readers of some compared jobs."""

    sweep: Sweep
    extremes: ExtremesReader


class Followed:
    """The readers of one plane. Safe to use from several threads."""

    def __init__(self, plane: Plane) -> None:
        self._plane, self._lock = plane, Lock()
        self._jobs: OrderedDict[Hashable, _Job] = OrderedDict()
        self._stored: OrderedDict[Hashable, StoredFacts] = OrderedDict()
        self._runs: OrderedDict[Hashable, Runs | None] = OrderedDict()
        self._sweeps: OrderedDict[Hashable, _Group] = OrderedDict()

    def measured(self, row: Mapping[str, Any], seconds: float = READ_SECONDS) -> Measured:
        """Return the metrics, the progress and the resource use of the job in `row`."""
        if row["started_at"] is None or "private" in row:
            return Measured({}, {}, None, None, is_behind=False)
        id, state = row["id"], (row["state"], row["fence"])
        with self._lock:
            # After a job is pruned, another may get its id.
            job = _kept(
                self._jobs, (id, row["submitted_at"]), _JOBS, lambda: _Job(JobMetrics(self._plane, id))
            )
            if job.read_at != state:
                job.metrics.poll(seconds)
                job.read_at = state if row["state"] in TERMINAL and not job.metrics.is_behind else ()
            read = job.metrics  # another thread may poll it once the lock is released, hence the copies
            curves = {key: metric.copy() for key, metric in read.curves.items()}
            return Measured(curves, read.reported.goals, read.progress, read.reported.usage, read.is_behind)

    def outputs(self, row: Mapping[str, Any], envelope: wire.Envelope | None) -> Outputs:
        """Return the variables and files of the job in `row`, which has none until it finishes."""
        if envelope is None or row["state"] not in TERMINAL or "private" in row:
            return Outputs()
        key = row["id"], row["submitted_at"], row["finished_at"]
        with self._lock:
            stored = _kept(self._stored, key, _GROUPS, lambda: StoredFacts(self._plane, row["id"]))
            return outputs_in(stored, folder=Origin.of(envelope).folder, prefix=envelope.prefix)

    def runs(self, id: str) -> Runs | None:
        """Return the `runs_of_cell` of a job. They are searched again only after another submit."""
        newest = [row["id"] for row in self._plane.invocations(limit=1)]
        with self._lock:
            return _kept(self._runs, (id, *newest), _GROUPS, lambda: runs_of_cell(self._plane, id))

    def compared(self, ids: Sequence[str], wanted: Arrangement) -> Comparison:
        """Compare jobs. See `compare`."""
        deadline = time.monotonic() + READ_SECONDS
        with self._lock:
            sweep, reader = _kept(self._sweeps, tuple(ids), _GROUPS, lambda: self._new_group(ids))
            marks = {job.id: job.mark for job in sweep.jobs.values() if job.is_complete}
            sweep.follow_again([id for id, _ in changed_rows(self._plane, marks)])  # requeued or pruned
            sweep.poll()
            jobs = list(sweep.jobs.values())
            self._read_tags(jobs[:ROWS])
            extremes = reader.read(jobs, READ_SECONDS) if wanted.rank == "best" else None
            comparison = compare(jobs, wanted, extremes)
            curves = {id: replace(each, metric=each.metric.copy()) for id, each in comparison.curves.items()}
            is_behind = sweep.is_behind or (extremes is not None and reader.is_behind)
        # A sweep has only a sample of each curve, which may lack a spike.
        for row in (run.row for run in comparison.runs if run.row["id"] in curves):
            seconds = deadline - time.monotonic()
            whole = self.measured(row, seconds) if seconds > 0 or self._is_read(row) else None
            if whole is None or whole.is_behind:
                is_behind = True
            elif (metric := whole.curves.get(comparison.shown.metric)) is not None:
                curves[row["id"]] = replace(curves[row["id"]], metric=metric)
        return replace(comparison, curves=curves, is_behind=is_behind)

    def _new_group(self, ids: Sequence[str]) -> _Group:
        return _Group(Sweep(self._plane, ids), ExtremesReader(self._plane))

    def _read_tags(self, jobs: Sequence[SweepJob]) -> None:
        """Read the tags again, because renaming a job does not change the version of its row."""
        for job in jobs:
            if job.row is not None:
                with contextlib.suppress(UnknownInvocation):  # it has just been deleted
                    job.row["tags"] = capabilities(self._plane).tag(job.id)

    def _is_read(self, row: Mapping[str, Any]) -> bool:
        """Return whether the last read of a job reached its newest value."""
        job = self._jobs.get((row["id"], row["submitted_at"]))
        return job is not None and not job.metrics.is_behind


def _kept(readers: OrderedDict[Hashable, T], key: Hashable, most: int, make: Callable[[], T]) -> T:
    """Return the reader for a key, creating it if needed. Drop the reader that was used least recently."""
    if key not in readers:
        readers[key] = make()
    readers.move_to_end(key)
    if len(readers) > most:
        readers.popitem(last=False)
    return readers[key]


class Variable(NamedTuple):
    """A variable that a cell assigned or changed.

    Attributes
    ----------
    kind : str
        A number's value, or else the type. Empty if the job's worker is too old to record it.
    size_bytes : int or None
        The stored size. None if the variable was not stored, or if only the changes to it were.
    problem : str
        Why the variable was not stored, or an empty string.
    """

    name: str
    kind: str
    size_bytes: int | None
    problem: str = ""


class File(NamedTuple):
    """A file that a job wrote.

    Attributes
    ----------
    size_bytes : int or None
        None for a directory.
    key : str
        Its key in the control plane's storage of job files, or an empty string if it was not uploaded.
    start : int or None
        Where its bytes begin, if that key is a pack of several files.
    """

    name: str
    size_bytes: int | None
    key: str = ""
    start: int | None = None


class Outputs(NamedTuple):
    """The first `LISTED` variables and files of a job, and the number of further ones."""

    variables: tuple[Variable, ...] = ()
    files: tuple[File, ...] = ()
    more_variables: int = 0
    more_files: int = 0


def outputs_in(stored: StoredFacts, *, folder: str, prefix: str) -> Outputs:
    """Read whatever is new in a job's journal, and return its outputs. A damaged journal has none.

    Parameters
    ----------
    folder : str
        The notebook's directory. The names of the files in it are relative.
    prefix : str
        The scope of the job's keys.
    """
    try:
        stored.read()
        variables = _variables(stored)
        files = _files(stored, folder, prefix)
        more_files = max(0, len(files) - LISTED) + int(stored.more_keys)
    except (UnpackError, LookupError, TypeError, ValueError, AttributeError, OverflowError):
        return Outputs()  # any worker can write to the journal
    return Outputs((*variables[:LISTED],), (*files[:LISTED],), max(0, len(variables) - LISTED), more_files)


def _variables(stored: StoredFacts) -> list[Variable]:
    """Return the data by name, followed by the classes and functions. Imported modules are omitted."""
    if stored.ending is None:
        return []
    records = [record for record in stored.records() if Kind.VARIABLE.includes(record.name)]
    sizes = {record.name: _size(record.size_bytes) for record in records}
    kinds = stored.ending.get("descriptions", {})
    refused = stored.ending.get("refused", {})
    variables = [
        Variable(str(name), str(kinds.get(name, "")), sizes.get(name), str(refused.get(name, "")))
        for name in {*sizes, *kinds, *refused}
        if kinds.get(name) != "module"
    ]
    return sorted(variables, key=lambda each: (each.kind in _CODE, each.name.startswith("_"), each.name))


def _files(stored: StoredFacts, folder: str, prefix: str) -> list[File]:
    files = [
        File(path.removeprefix(f"{stored.folder or folder}/"), _size(use.stamp.size_bytes))
        for path, use in stored.uses.items()
        if use.kind == "output" and use.stamp is not None and not use.stamp.is_folder
    ]
    files += [
        File(
            str(each.name),
            _size(each.size_bytes),
            job_key(stored.id, stored.full_key(each.name, prefix)) if each.content else "",
            _size(stored.packed[each.name].start) if each.name in stored.packed else None,
        )
        for each in stored.written
    ]
    files += [
        File(
            key, None if size is None else _size(size), job_key(stored.id, key) if stored.is_uploaded else ""
        )
        for key, size in stored.keys.items()
    ]
    return sorted({file.name: file for file in files}.values(), key=lambda file: file.name)


def _size(value: Any) -> int:
    return max(0, int(value))
