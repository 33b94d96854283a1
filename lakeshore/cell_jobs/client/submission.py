"""Submit the jobs of a cell."""

from __future__ import annotations

import argparse
import builtins
import contextlib
import functools
import warnings
from typing import Any, NamedTuple, Self
from weakref import WeakKeyDictionary

from lakeshore import settings, wire
from lakeshore.base.text import size
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.client.hashes import kernel_seed
from lakeshore.cell_jobs.client.inputs import Inputs, JobOptions
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cells.job import run_cell
from lakeshore.cells.parameters import parameters_of
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import Snapshots
from lakeshore.cells.settings import environment, of_notebook
from lakeshore.errors import (
    CaptureTooLarge,
    LakeshoreError,
)
from lakeshore.functions.thunk import Thunk, thunk
from lakeshore.functions.uses import packages_of
from lakeshore.ids import new_id
from lakeshore.notebook.origin import kernel_id
from lakeshore.notebook.panels.surface import shows_notices
from lakeshore.notebook.tables import say
from lakeshore.operations.records import Recording
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, Submission, check_tags
from lakeshore.planes.owners import user_of
from lakeshore.planes.requirements import Requirements
from lakeshore.queues.batch import Batch
from lakeshore.queues.differences import new_differences
from lakeshore.queues.notice import NotifyWarning, submit_with_notice
from lakeshore.shipping.shipment import LABEL
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.parcel_records import Kind

"""Lets a worker on the same machine notice that this kernel was killed."""
_named_variables: WeakKeyDictionary[Plane, dict[str, str]] = WeakKeyDictionary()
_proven_files: WeakKeyDictionary[Plane, set[str]] = WeakKeyDictionary()
"""For each host, the content of the files that the last cell has used successfully.

Offering them again would cost each cell two round trips. A cell that fails may have found them damaged.
"""


class Submitted(NamedTuple):
    """What ``%%lakeshore submit`` adds to a cell: two arguments of `run_cell`, and three of its own flags."""

    result: str
    results: dict[str, str]
    key: str | None
    delay: float
    max_size: int | None


class Prepared(NamedTuple):
    """A cell that has been read and checked.

    Attributes
    ----------
    number : int
        Its number in the notebook.
    place : dict
        The ``origin`` option of its jobs.
    after, after_any : tuple of str
        The jobs that must have succeeded, or only finished, before it starts.
    """

    code: Code
    key: CellKey
    options: JobOptions
    number: int
    place: dict[str, Any]
    after: tuple[str, ...]
    after_any: tuple[str, ...]
    submitted: Submitted | None = None


def waits_for_all(envelope: wire.Envelope, cell: Prepared) -> bool:
    """Return whether a job was submitted to run after all the jobs that a cell should run after."""
    after, after_any = envelope.cfg.get("predecessors", ((), ()))
    return set(cell.after) <= set(after) and set(cell.after_any) <= {*after, *after_any}


class Submitter(contextlib.AbstractContextManager["Submitter"]):
    """Submits the jobs that are added in its ``with`` block when the block ends, or none after an error.

    Parameters
    ----------
    process : str
        Tells a worker which jobs may share a process.

    Attributes
    ----------
    ids : list of str
        The ids of the submitted jobs. For a key that is already in use, it has the id of the existing job.
    """

    def __init__(self, plane: Plane, queue: str, options: argparse.Namespace, process: str) -> None:
        self._plane = plane
        self._queue = queue
        self._options = options
        self._process = process
        self.ids: list[str] = []
        self._items: list[Submission] = []
        self._stack = contextlib.ExitStack()
        self._files: set[str] = set()
        self._skipping: Batch | None = None

    def __enter__(self) -> Self:
        self._recording = self._stack.enter_context(Recording(self._plane))
        return self

    def __exit__(self, kind: Any, error: BaseException | None, frames: Any) -> None:
        if error is not None:
            self._discard_environments()
            self._stack.__exit__(kind, error, frames)
            return
        with self._stack:
            try:
                self._submit()
            except LakeshoreError:
                self._discard_environments()
                raise

    def _submit(self) -> None:
        if not self._items:
            return
        notify = self._options.notify
        submit = functools.partial(
            submit_with_notice,
            self._plane,
            self._queue,
            self._items,
            notify,
            has_page=notify and shows_notices(),
        )
        with warnings.catch_warnings(record=True, action="always", category=NotifyWarning) as caught:
            self.ids = submit() if self._skipping is None else self._skipping.commit(submit)
        say(str(warning.message) for warning in caught)
        self._discard_environments()
        # They refer to the cell's pickles, and the job may run for hours.
        self._items = []
        self._skipping = None

    @property
    def envelopes(self) -> list[bytes]:
        """Those of the jobs that have been added, until they are submitted."""
        return [item.envelope for item in self._items]

    def note_success(self) -> None:
        """Record that the job has succeeded, which proves that the host has its files."""
        if self._files:
            _proven_files[self._plane] = self._files

    def _discard_environments(self) -> None:
        """Delete the private environment variables of the jobs that were not submitted."""
        for item in self._items:
            if item.id not in self.ids:
                environment.discard(item.id)

    def add(
        self, cell: Prepared, inputs: Inputs, *, id: str | None = None, cfg: JobConfig | None = None
    ) -> str:
        """Store a job's inputs as they are now, and return its id. `cfg` is added to the job's options."""
        plane = self._plane
        id = id or new_id()
        submitted = cell.submitted or Submitted("", {}, key=None, delay=0.0, max_size=None)
        batch = self._stack.enter_context(Batch(plane, max_size=submitted.max_size))
        parts = inputs.parcel.packable()
        record = self._recording.take(id, inputs.usage)
        call = self._call(cell, inputs, parts, batch).with_cfg(record=record).with_cfg(**(cfg or {}))
        envelope = call.__envelope__(id=id, plane=plane, key=submitted.key, split=batch.split)
        # Listings show the cell instead of the source of `run_cell`.
        envelope.fn = {**envelope.fn, "source": None, "where": f"cell {cell.place['cell']}"}
        envelope.fn["uses"] = packages_of(inputs.used)
        say(new_differences(plane, self._queue, [Requirements.of(envelope.fn)]))
        labels = dict(zip(map(builtins.id, parts), inputs.parcel.labels(), strict=True))
        labels[builtins.id(LABEL)] = LABEL
        batch.split.label = lambda part: labels.get(builtins.id(part), "the cell's variables")
        item = Submission(
            envelope=envelope.to_bytes(),
            id=id,
            key=submitted.key,
            priority=self._options.priority,
            delay=submitted.delay,
            tags=check_tags([cell.key.tag, *self._options.tags]),
            after=cell.after,
            after_any=cell.after_any,
        )
        self._files = {name for name, part in batch.split.parts.items() if part.origin is LABEL}
        if self._files and plane in _proven_files:
            batch.check_size(len(item.envelope))
            batch.skip(_proven_files.pop(plane))
            self._skipping = batch
        batch.store(item)
        self._items.append(item)
        self._name_stored_variables(inputs)
        is_file = capabilities(plane).path is not None  # so the worker may be an automatic one
        if (inputs.private and not cell.options.is_hosted) or is_file:
            environment.hand_over(id, inputs.private, environment.changes({}, ()) if is_file else None)
        return id

    def _name_stored_variables(self, inputs: Inputs) -> None:
        """Say which environment variables a shared plane gets, unless it already has these values."""
        if user_of(self._plane):  # a server hides the variables of a job with an owner
            return
        values = inputs.cell["identity"]["environment"] | inputs.cell["environment"]
        stored = {
            name: value
            for name, value in values.items()
            if isinstance(value, str) and name not in of_notebook.SET_BY_THE_KERNEL
        }
        is_public = bool(stored) and not self._plane.trusted and not user_of(self._plane)
        if is_public and _named_variables.get(self._plane) != stored:
            _named_variables[self._plane] = stored
            say([of_notebook.stored_note(stored)])

    def _call(self, cell: Prepared, inputs: Inputs, parts: list[Any], batch: Batch) -> Thunk:
        options = self._options
        job_inputs = inputs.job_inputs
        job_inputs.check()
        _check_size(inputs.parcel)
        if not options.no_resume:
            inputs.cell["snapshots"] = Snapshots(every=settings.snapshot_every())
        store = capabilities(self._plane).path
        if store is not None:
            inputs.cell["own_files"] = [str(store)]
        modules = inputs.cell["identity"]["modules"]
        inputs.cell["resident"] = job_inputs.request(
            inputs.table, inputs.values, modules, options.keep, batch.split
        )
        result = (
            {}
            if cell.submitted is None
            else {"result": cell.submitted.result, "results": cell.submitted.results}
        )
        call = thunk(run_cell, parts, cell=inputs.cell, **result).with_options(
            name=options.name or f"cell-{cell.place['cell']}",
            retries=options.retries,
            timeout=options.timeout,
            log=True,
            transport="pickle",  # so that a worker applies its rules for pickles to the variables
        )
        call = call.with_cfg(
            origin=cell.place,
            process=self._process,
            kernel=kernel_id(),
            lazy_content=True,
            holds=[*job_inputs.contents(), *batch.split.parts],
            shown=[
                wire.pack([]),
                wire.pack(parameters_of(inputs.cell, inputs.table.namespace, job_inputs.claims)),
            ],
            params=[],
            logging=None,
        )
        if cell.options.is_hosted:
            call = call.with_cfg(files=inputs.shipment)
        elif inputs.shipment is not None:
            call = call.with_cfg(standby=inputs.shipment)
        if kernel_seed() is not None:
            call = call.with_cfg(hash_seed=kernel_seed())
        holder = job_inputs.holder()
        if cell.submitted is not None and not (holder and holder["is_required"]):
            call = call.with_cfg(process=new_id())  # it shares no process with the kernel's other cells
        elif holder is not None:
            call = call.with_cfg(holder=holder)
        if inputs.last_changes:
            call = call.with_cfg(
                last_changes={name: list(each) for name, each in inputs.last_changes.items()}
            )
        if options.background:
            call = call.with_cfg(background=True)
        if cell.after or cell.after_any:
            call = call.with_cfg(predecessors=[list(cell.after), list(cell.after_any)])
        return call


def _check_size(parcel: Parcel) -> None:
    limit = settings.payload_limit()
    if limit is None or parcel.size <= limit:
        return
    largest = sorted(parcel.records, key=lambda record: -record.size_bytes)[:3]
    variables = [record for record in largest if Kind.VARIABLE.includes(record.name)]
    named = ", ".join(f"`{record.name}` ({size(record.size_bytes)})" for record in variables)
    error = CaptureTooLarge(
        f"the cell's variables total {size(parcel.size)}, which exceeds the limit of {size(limit)} "
        f"(LAKESHORE_MAX_PAYLOAD). Largest variables: {named}. Load the data from a file in this "
        "cell instead."
    )
    error.size_bytes = parcel.size
    raise error
