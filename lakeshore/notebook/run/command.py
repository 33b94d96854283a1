"""`%%lakeshore run`: submit the cell or attach to its earlier job, show its output and load its variables."""

from __future__ import annotations

import argparse
import atexit
import builtins
import functools
import sys
from typing import Any

from IPython.core.error import UsageError

from lakeshore import settings, wire
from lakeshore.cells import environment
from lakeshore.cells.ending import Applied
from lakeshore.cells.job import run_cell
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import sources_of
from lakeshore.cells.resident.mirror import Plan
from lakeshore.cells.shell import register_sources
from lakeshore.cells.stored import Stored
from lakeshore.cells.table import without_collections
from lakeshore.errors import (
    CaptureTooLarge,
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    VariableGone,
)
from lakeshore.functions.thunk import thunk
from lakeshore.functions.uses import packages_of
from lakeshore.ids import new_id
from lakeshore.notebook import fetch, job_refs
from lakeshore.notebook.held import download
from lakeshore.notebook.held.arrival import Arrival
from lakeshore.notebook.held.commands import release_at_exit
from lakeshore.notebook.held.departure import Departure
from lakeshore.notebook.held.ledger import Ledger
from lakeshore.notebook.origin import origin
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.notebook.recorded_source import recorded
from lakeshore.notebook.run import code as cell_code
from lakeshore.notebook.run import results
from lakeshore.notebook.run.inputs import Inputs, JobOptions, collect
from lakeshore.notebook.run.interrupts import uninterrupted
from lakeshore.notebook.run.notes import Remark, listed
from lakeshore.notebook.run.outputs import Follower
from lakeshore.notebook.run.restore import restore_inputs
from lakeshore.notebook.run.session import Session, session_of
from lakeshore.notebook.run.status import Status
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.notebook.variables import require_consent
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane, Submission, check_name, check_tags
from lakeshore.planes.hosted import host_of
from lakeshore.planes.requirements import Requirements
from lakeshore.planes.workers import traceable_id
from lakeshore.queues.batch import Batch
from lakeshore.queues.differences import new_differences
from lakeshore.reuse import earlier_cells
from lakeshore.reuse.cell_identity import cell_tag
from lakeshore.reuse.earlier_cells import Earlier
from lakeshore.reuse.kernel_jobs import CellKey
from lakeshore.states import TERMINAL, State
from lakeshore.text import age, size
from lakeshore.wire.content import Split
from lakeshore.wire.parcel_records import ERROR, VALUE, Kind, records_from_stored


class Run:
    """One execution of a cell under ``%%lakeshore run``."""

    def __init__(self, shell: Any, options: argparse.Namespace, plane: Plane) -> None:
        self._shell = shell
        self._session = session_of(shell)
        self._options = options
        self._plane = plane
        self._queue = check_name(options.queue or settings.read().queue or "default", "queue")
        self._notes: list[str] = []
        self._ledger = _ledger_of(self._session, shell)
        self._plan: Plan | None = None

    def run(self, header: str | None, body: str, number: str) -> BaseException | None:
        """Run the cell. Return the error that it raised, or None. `header` is None under ``auto``."""
        __tracebackhide__ = True
        shell = self._shell
        plane = self._plane
        flags = shell.compile.flags & FUTURES
        is_automatic = header is None
        filename = f"<lakeshore cell {number}>"
        code = cell_code.read(shell, body, filename=filename, flags=flags, has_header=not is_automatic)
        if not code.tree.body:
            return None
        require_consent(shell, plane, is_given=self._options.allow_pickled)
        host = host_of(plane)
        host.prepare()
        placement = host.placement()
        found = capabilities(plane)
        options = JobOptions(
            allowed=self._options.env,
            may_retry=self._options.retries > 0,
            is_local=found.path is not None or found.in_memory,
            is_hosted=placement is not None,
            is_automatic=is_automatic,
        )
        count = int(number.partition(".")[0])
        ledger = self._ledger
        key = CellKey(cell_tag(code.tree, is_quiet=code.is_quiet, placement=placement), _cell_id(shell))

        ledger.tidy()
        with ledger.revealed():
            inputs = self._collect(code, count, options)
            earlier = self._earlier(inputs, key)
            if earlier is None:
                source = body if is_automatic else f"{header}\n{body}"
                place = origin(shell, number=number, source=recorded(source, 1))
                id = self._submit(inputs, code, key.tag, place)
            else:
                id = earlier.row["id"]
                self._queue = earlier.row["queue"]  # `--attach` may name a job of another queue
                inputs = self._as_for(earlier, inputs, code, options)
        self._notes += inputs.notes
        inputs.parcel.parts.clear()  # the pickles may be large, and the job may run for hours
        shell.user_ns["_lakeshore"] = id

        status = Status(shell, id, self._queue)
        status.notes = self._notes
        status.hides_if_short = is_automatic
        status.is_attached = earlier is not None
        row, stored = self._follow(id, status, earlier)
        self._session.jobs.note_finished(key, stored)
        environment.discard(id)
        self._notes += map(Remark, fetch.describe(stored))
        if inputs.shipment is not None:
            self._notes += fetch.unsent_differences(inputs.cell["identity"]["shipment"]["files"], stored)

        applied = Applied()
        try:
            if stored.is_complete:
                require_consent(shell, plane, id, is_given=self._options.allow_pickled)
                with ledger.revealed():
                    applied = self._take(stored, inputs, earlier)
                ledger.tidy()
            elif row["started_at"] and row["state"] != State.SUCCEEDED:
                self._notes.append("the job stored no variables, so the notebook's variables are unchanged")
        finally:
            status.show(row, last=True)
        if row["state"] != State.SUCCEEDED or not stored.is_complete:
            return _error(row, stored, applied, inputs, shell.user_ns)
        return None

    def _collect(self, code: cell_code.Code, count: int, options: JobOptions) -> Inputs:
        """Return the cell's inputs. Fetch the held groups that a job on this plane cannot get otherwise."""
        while True:
            departure = Departure(self._ledger, self._ledger.link(self._plane, self._queue))
            inputs = collect(self._shell, self._session.lineage, code, count, options, departure)
            if not departure.to_fetch():
                return inputs
            self._ledger.fetch(departure.to_fetch())

    def _as_for(self, earlier: Earlier, inputs: Inputs, code: cell_code.Code, options: JobOptions) -> Inputs:
        """Return the inputs after fetching the groups that an earlier job got as ordinary variables."""
        request = earlier.cell.get("resident")
        given = {each["group"]["version"] for each in request["groups"]} if request else set()
        names = {record.name for record in records_from_stored(earlier.cell["records"])}
        claims = [
            claim for name, claim in inputs.departure.claims.items() if name in names and claim.can_fetch
        ]
        groups = [
            group
            for claim in claims
            for group in self._ledger.groups_for(claim)
            if group.version not in given
        ]
        if not groups:
            return inputs
        self._ledger.fetch(self._ledger.with_needed(groups))
        return self._collect(code, inputs.cell["count"], options)

    def _earlier(self, inputs: Inputs, key: CellKey) -> Earlier | None:
        """Return the job to attach to, or None. Add a note if an earlier job exists but is not used."""
        if self._options.attach is not None:
            return self._named(inputs)
        if self._options.fresh:
            return None
        earlier = earlier_cells.find(self._plane, self._queue, key, inputs.cell, self._session.jobs)
        if earlier is None:
            return None
        if earlier.verdict == "same":
            if earlier.differences.unchecked:
                self._notes.append(
                    "the job read files on another machine. If those files have changed, add --fresh to run "
                    "the cell again"
                )
            return earlier
        if earlier.verdict == "unsure" and earlier.is_worth_asking and self._wants(earlier):
            return earlier
        self._notes.append(Remark(_why_not_used(earlier)))
        return None

    def _named(self, inputs: Inputs) -> Earlier:
        ref = self._options.attach
        if self._options.fresh:
            raise UsageError(
                "--fresh starts a new job and --attach reuses an earlier one. Pass only one of them."
            )
        id = job_refs.resolve(self._plane, ref, self._shell.user_ns, newest=True)[0]
        row = self._plane.get(id)
        earlier = None
        if row is not None:
            earlier = earlier_cells.compare(self._plane, row, inputs.cell, self._session.jobs)
        if earlier is None:
            raise UsageError(
                f"cannot attach to job {ref}, because it was not started by %%lakeshore run. Use %lakeshore "
                "load instead of --attach."
            )
        if earlier.cell["code"] != inputs.cell["code"]:
            self._notes.append("the job ran code that differs from the current code of this cell")
        return earlier

    def _wants(self, earlier: Earlier) -> bool:
        """Ask the user whether to use a job whose inputs differ, if that is possible."""
        if not can_ask(self._shell):
            return False
        answer = input(
            f"lakeshore: {_doubt(earlier)}. Use that job instead of running the cell again? [y/N] "
        )
        return answer.strip().lower() in ("y", "yes")

    def _submit(self, inputs: Inputs, code: cell_code.Code, tag: str, place: dict[str, Any]) -> str:
        options = self._options
        parcel = inputs.parcel
        _check_size(parcel)
        id = new_id()
        batch = Batch(self._plane)
        self._plan_residency(inputs, code, batch.split)
        parts = parcel.packable()
        call = thunk(run_cell, parts, cell=inputs.cell).with_options(
            name=options.name or f"cell-{place['cell']}",
            retries=options.retries,
            timeout=options.timeout,
            log=True,
            transport="pickle",  # so that a worker applies its rules for pickles to the variables
        )
        call = call.with_cfg(
            origin=place,
            process=self._session.jobs.process,
            kernel=_kernel_id(),
            lazy_content=True,
            holds=[*inputs.departure.contents(), *batch.split.parts],
            shown=[wire.pack([]), wire.pack({})],
            params=[],
            logging=None,
        )
        if inputs.shipment is not None:
            call = call.with_cfg(files=inputs.shipment)
        holder = inputs.departure.holder()
        if holder is not None:
            call = call.with_cfg(holder=holder)
        with batch:
            envelope = call.__envelope__(id=id, plane=self._plane, split=batch.split)
            # Listings show the cell instead of the source of `run_cell`.
            envelope.fn = {**envelope.fn, "source": None, "where": f"cell {place['cell']}"}
            envelope.fn["uses"] = packages_of(inputs.used)
            for text in new_differences(self._plane, self._queue, [Requirements.of(envelope.fn)]):
                sys.stdout.write(f"lakeshore: {text}\n")
            labels = dict(zip(map(builtins.id, parts), parcel.labels(), strict=True))
            batch.split.label = lambda part: labels.get(builtins.id(part), "the cell's variables")
            tags = check_tags([tag, *options.tags])
            item = Submission(envelope=envelope.to_bytes(), id=id, priority=options.priority, tags=tags)
            batch.store(item)
            is_file = capabilities(self._plane).path is not None  # so the worker may be an automatic one
            if (inputs.private and inputs.shipment is None) or is_file:
                environment.hand_over(id, inputs.private, with_all=is_file)
            try:
                self._plane.submit_many(self._queue, [item])
            except LakeshoreError:
                environment.discard(id)
                raise
        return id

    @without_collections()
    def _plan_residency(self, inputs: Inputs, code: cell_code.Code, split: Split) -> None:
        """Tell the job about its held groups, and how to use the objects that its process may still have."""
        departure = inputs.departure
        modules = inputs.cell["identity"]["modules"]
        self._plan = departure.plan(inputs.table, inputs.values, modules)
        inputs.cell["resident"] = departure.request(
            self._plan,
            inputs.table,
            inputs.values,
            split,
            modules=modules,
            overwritten={*code.own, *code.deletes},
            keep=self._options.keep,
        )
        self._plan.delta = None  # its pickles may be large, and the job may run for hours

    def _follow(self, id: str, status: Status, earlier: Earlier | None) -> tuple[JobRow, Stored]:
        """Show the job until it finishes, and read its variables. An interrupt detaches or cancels it."""
        plane = self._plane
        follower = Follower(self._shell, plane, id, self._queue, status)
        stored = Stored(plane, id)
        try:
            try:
                if earlier is None or earlier.row["state"] not in TERMINAL:
                    follower.ensure_worker()
                if earlier is not None:
                    follower.read_place()
                status.show(None if earlier is None else earlier.row)
                row = follower.follow()
            except KeyboardInterrupt:
                if self._options.on_interrupt != "cancel":
                    raise
                plane.cancel(id)
                row = follower.follow()
            stored.read_all(row)
            follower.note_place(stored)
            for item in stored.output:
                follower.show(item)
        except KeyboardInterrupt:
            self._session.jobs.note_detached(id)
            status.detached(plane)
            raise Detached(
                "detached: the notebook stopped waiting for the job to finish. The job was not cancelled"
            ) from None
        return row, stored

    def _take(self, stored: Stored, inputs: Inputs, earlier: Earlier | None) -> Applied:
        shell = self._shell
        lineage = self._session.lineage
        cell = inputs.cell if earlier is None else earlier.cell
        link = self._ledger.link(self._plane, self._queue)
        is_own = earlier is None or earlier.envelope.cfg["process"] == self._session.jobs.process
        arrival = Arrival(
            self._ledger, link, stored.id, cell.get("resident"), inputs.table, self._plan, is_own
        )
        assert stored.ending is not None
        with uninterrupted(), without_collections():
            if earlier is not None:
                register_sources(shell, sources_of(cell))
                self._notes += restore_inputs(earlier, inputs, lineage)
                arrival.restore_groups()
            applied, notes = results.take(shell, stored, inputs.table, cell["own_imports"])
            self._notes += notes
            self._notes += arrival.record(stored.ending, applied)
        if is_own:
            link.modules = cell["identity"]["modules"]
        lineage.imports |= dict.fromkeys(name for name in cell["own_imports"] if name in sys.modules)
        lineage.note_job(stored.id, applied.assigned, inputs.names)
        if stored.ending["has_value"]:
            value = applied.others.get(VALUE, _LeftBehind())
            shell.displayhook.update_user_ns(value)
            shell.displayhook.fill_exec_result(value)
        return applied


def _ledger_of(session: Session, shell: Any) -> Ledger:
    """Return the kernel's record of held variables, which the first job creates."""
    if session.hook.ledger is None:
        session.hook.ledger = Ledger(shell, session.lineage.variables, download.fetch)
        atexit.register(release_at_exit, session)
    return session.hook.ledger


_kernel_id = functools.cache(traceable_id)


class _LeftBehind:
    """The placeholder in ``_`` and ``Out`` for a last value that cannot be pickled."""

    def __repr__(self) -> str:
        return "<the value of the cell could not be transferred from the worker>"


def _check_size(parcel: Parcel) -> None:
    limit = settings.payload_limit()
    if limit is None or parcel.size <= limit:
        return
    largest = sorted(parcel.records, key=lambda record: -record.size_bytes)[:3]
    variables = [record for record in largest if Kind.VARIABLE.includes(record.name)]
    named = ", ".join(f"`{record.name}` ({size(record.size_bytes)})" for record in variables)
    raise CaptureTooLarge(
        f"the cell's variables total {size(parcel.size)}, which exceeds the limit of {size(limit)} "
        f"(LAKESHORE_MAX_PAYLOAD). Largest variables: {named}. Load the data from a file in this "
        "cell instead."
    )


def _job_text(row: JobRow) -> str:
    return f"job {row['id']} ({row['state']}, submitted {age(row['submitted_at'])})"


def _doubt(earlier: Earlier) -> str:
    inputs = listed(earlier.differences.unsure, "{}")
    return f"{_job_text(earlier.row)} ran the same code, but the following inputs differ: {inputs}"


def _why_not_used(earlier: Earlier) -> str:
    """Return the note for a cell that runs as a new job although it has an earlier one."""
    row = earlier.row
    if earlier.verdict == "failed":
        return (
            f"the cell runs as a new job, because the earlier {_job_text(row)} did not succeed. To get the "
            f"earlier job's variables, run %lakeshore load {row['id']}"
        )
    if earlier.verdict == "incomplete":
        return (
            f"the cell runs as a new job, because {listed(earlier.unstored)} existed only in the process of the "
            f"earlier {_job_text(row)}"
        )
    if earlier.verdict == "changed":
        inputs = listed(earlier.differences.changed, "{}")
        note = f"the cell runs as a new job, because {inputs} changed since the earlier {_job_text(row)}"
    else:
        note = (
            f"the cell runs as a new job. The earlier {_doubt(earlier)}. To use the earlier job instead, "
            f"add --attach {row['id']}"
        )
    if row["state"] not in TERMINAL:
        note += f". The earlier job continues; stop it with %lakeshore cancel {row['id']}"
    return note


def _cell_id(shell: Any) -> object:
    """Return the front end's id for the running cell, or None if it provides none."""
    running = getattr(shell.displayhook, "exec_result", None)
    return getattr(getattr(running, "info", None), "cell_id", None)


def _error(
    row: JobRow, stored: Stored, applied: Applied, inputs: Inputs, namespace: dict[str, Any]
) -> BaseException:
    """Return the error that the cell raised. If the job stopped for another reason, raise our own error."""
    if row["state"] == State.CANCELLED:
        raise InvocationCancelled(f"job {row['id']} was cancelled.")
    if row["state"] == State.SUCCEEDED:
        raise LakeshoreError(
            f"job {row['id']} succeeded, but the variables that the cell assigned were not stored. See the "
            "job's output for the reason."
        )
    lines: list[str] = []
    if stored.ending is not None:
        lines += stored.ending.get("traceback", ())
    error = applied.others.get(ERROR)
    if not isinstance(error, BaseException):  # it could not be pickled, or the cell did not raise it
        error = InvocationFailed.from_row(row)
        if error.type == VariableGone.__name__:
            raise VariableGone(error.message)
        if not lines or error.type == "TimeoutError":
            raise error
    if isinstance(error, NameError):
        # A pickle drops the attribute `name`, so it is read from the message: name 'x' is not defined.
        name = str(error).partition("'")[2].partition("'")[0]
        if name in namespace:
            why = inputs.left.get(name, "the cell does not refer to it by name. Mention it in the cell")
            lines.append(f"lakeshore: `{name}` was not sent to the worker: {why}.")
    if lines:  # IPython shows these instead of the frames in this process
        vars(error)["_render_traceback_"] = lambda: lines
    return error
