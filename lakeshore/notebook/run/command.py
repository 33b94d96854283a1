"""`%%lakeshore run`: submit the cell or attach to its earlier job, show its output and load its variables."""

from __future__ import annotations

import argparse
import atexit
import sys
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import environment
from lakeshore.cells.ending import Applied
from lakeshore.cells.input_digests import input_digest
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import sources_of
from lakeshore.cells.resume import snapshots
from lakeshore.cells.resume.inspection import incomplete_notes
from lakeshore.cells.shell import register_sources
from lakeshore.cells.stored import Stored
from lakeshore.cells.table import without_collections
from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    VariableGone,
)
from lakeshore.notebook import fetch
from lakeshore.notebook.held import download
from lakeshore.notebook.held.arrival import Arrival
from lakeshore.notebook.held.commands import release_at_exit
from lakeshore.notebook.held.departure import Departure
from lakeshore.notebook.held.ledger import Ledger
from lakeshore.notebook.origin import origin
from lakeshore.notebook.recorded_source import recorded
from lakeshore.notebook.run import code as cell_code
from lakeshore.notebook.run import lookups, resend, results
from lakeshore.notebook.run.attach import Attachment
from lakeshore.notebook.run.inputs import Inputs, JobOptions, collect
from lakeshore.notebook.run.interrupts import uninterrupted
from lakeshore.notebook.run.killed import last_snapshot
from lakeshore.notebook.run.notes import listed
from lakeshore.notebook.run.outputs import Follower
from lakeshore.notebook.run.restore import restore_inputs
from lakeshore.notebook.run.session import Session, session_of
from lakeshore.notebook.run.status import Status
from lakeshore.notebook.run.submission import submit
from lakeshore.notebook.space import warn_if_low
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.notebook.variables import require_consent
from lakeshore.operations.stored import Ending
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane, check_name
from lakeshore.planes.hosted import host_of
from lakeshore.reuse.cell_identity import cell_tag
from lakeshore.reuse.earlier_cells import Earlier
from lakeshore.reuse.kernel_jobs import CellKey
from lakeshore.reuse.set_up import may_set_up
from lakeshore.shipping.project import Wanted
from lakeshore.states import TERMINAL, State
from lakeshore.text import nearest, some
from lakeshore.wire.large import LARGE
from lakeshore.wire.parcel_records import ERROR, VALUE


class _Result(NamedTuple):
    """The changes of a finished job. If it was killed, they are those of its `snapshot`."""

    ending: Ending
    parcel: Callable[[], Parcel]
    snapshot: snapshots.State | None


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
        _check_keep(self._options.keep, body, shell.user_ns)
        self._notes += self._session.hashes.check_job(code.tree, code.inner)
        require_consent(shell, plane, is_given=self._options.allow_pickled)
        host = host_of(plane)
        host.prepare()
        placement = host.placement()
        found = capabilities(plane)
        key = CellKey(cell_tag(code.tree, is_quiet=code.is_quiet, placement=placement), _cell_id(shell))
        wanted = self._session.wanted.setdefault(key.tag, Wanted())
        options = JobOptions(
            allowed=self._options.env,
            may_retry=self._options.retries > 0,
            is_local=found.path is not None or found.in_memory,
            is_hosted=placement is not None,
            is_automatic=is_automatic,
            wanted=wanted,
        )
        count = int(number.partition(".")[0])

        ledger = self._ledger
        ledger.tidy()
        with ledger.revealed():
            inputs = self._collect(code, count, options)
            attachment = Attachment(shell, self._options, plane, self._queue)
            earlier = attachment.find(
                inputs, key, may_set_up=is_automatic and may_set_up(code.tree, shell.user_ns)
            )
            if earlier is None:
                source = body if is_automatic else f"{header}\n{body}"
                place = origin(shell, number=number, source=recorded(source, 1))
                if isinstance(key.id, str):
                    place["cell_id"] = key.id
                self._notes += _detached_notes(self._session.jobs.take_detached(inputs.names))
                process = self._session.jobs.process
                id = submit(
                    plane, self._queue, inputs, self._options, tag=key.tag, place=place, process=process
                )
            else:
                id = earlier.row["id"]
                self._queue = earlier.row["queue"]  # `--attach` may name a job of another queue
                outdated = lookups.outdated_spares(earlier, inputs.cell, shell.user_ns)
                if inputs.departure.fetch_as_for(earlier.cell) or outdated:
                    inputs = self._collect(code, count, options._replace(without=outdated))
                # They are no inputs of that job, so its values must not replace them.
                inputs.names = [name for name in inputs.names if name not in earlier.unused]
        self._notes += attachment.notes + inputs.notes
        inputs.parcel.parts.clear()  # the pickles may be large, and the job may run for hours
        shell.user_ns["_lakeshore"] = id

        status = Status(shell, id, self._queue)
        status.notes = self._notes
        status.hides_if_short = is_automatic
        status.is_attached = earlier is not None
        row, stored = self._follow(id, status, earlier, _changeable(code, inputs))
        self._session.jobs.note_finished(key, row)
        environment.discard(id)
        if wanted.add(stored.missing):
            if resend.is_repeatable(row, stored, inputs):
                status.notes = [f"the job needs {some(stored.missing)}, so the cell runs again"]
                status.show(row, last=True)
                return Run(shell, self._options, plane).run(header, body, number)
            self._notes.append(f"if you run the cell again, it gets {some(stored.missing)}")
        cell = inputs.cell if earlier is None else earlier.cell
        self._notes += fetch.bring_back(row, stored, cell["identity"].get("shipment"))
        if inputs.shipment is not None:
            self._notes += fetch.unsent_differences(inputs.cell["identity"]["shipment"]["files"], stored)
        if row["state"] == State.SUCCEEDED:  # otherwise the error says so
            for name in _missed(stored):
                self._notes.append(
                    f"the cell looked for a variable, but {lookups.not_sent(name, inputs.left)}"
                )

        applied = Applied()
        try:
            result = self._result(row, stored)
            if result is not None:
                require_consent(shell, plane, id, is_given=self._options.allow_pickled)
                with ledger.revealed():
                    applied = self._take(id, result, inputs, earlier)
                ledger.tidy()
        finally:
            status.show(row, last=True)
        warn_if_low(plane, has_grown=inputs.parcel.size + _stored_bytes(stored) >= LARGE)
        if row["state"] != State.SUCCEEDED or not stored.is_complete:
            return _error(row, stored, applied, inputs)
        return None

    def _collect(self, code: cell_code.Code, count: int, options: JobOptions) -> Inputs:
        """Return the cell's inputs. Fetch the held groups that a job on this plane cannot get otherwise."""
        link = self._ledger.link(self._plane, self._queue)
        while True:
            departure = Departure(self._ledger, link, overwritten={*code.own, *code.deletes})
            inputs = collect(self._shell, self._session.lineage, code, count, options, departure)
            if not departure.fetch_unreachable():
                return inputs

    def _follow(
        self, id: str, status: Status, earlier: Earlier | None, variables: set[str]
    ) -> tuple[JobRow, Stored]:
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
            self._session.jobs.note_detached(id, variables)
            status.detached(plane, has_snapshots=not self._options.no_resume)
            raise Detached(
                "detached: the notebook stopped waiting for the job to finish. The job was not cancelled"
            ) from None
        return row, stored

    def _result(self, row: JobRow, stored: Stored) -> _Result | None:
        """Return the changes that a finished job has stored, or else those of its snapshot, or None."""
        if stored.is_complete:
            assert stored.ending is not None
            return _Result(stored.ending, stored.parcel, snapshot=None)
        if not row["fence"] or row["state"] == State.SUCCEEDED:  # it never started, or needs no note
            return None
        found = last_snapshot(self._ledger.link(self._plane, self._queue), row, self._notes)
        if found is None:
            return None
        head, parcel = found
        return _Result(head.ending, lambda: parcel, head.state)

    def _take(self, id: str, result: _Result, inputs: Inputs, earlier: Earlier | None) -> Applied:
        shell = self._shell
        lineage = self._session.lineage
        cell = inputs.cell if earlier is None else earlier.cell
        link = self._ledger.link(self._plane, self._queue)
        is_own = earlier is None or earlier.envelope.cfg["process"] == self._session.jobs.process
        arrival = Arrival(self._ledger, link, id, cell, inputs.table, inputs.departure.plan, is_own)
        ending = result.ending
        with uninterrupted(), without_collections():
            if earlier is not None:
                register_sources(shell, sources_of(cell))
                self._notes += restore_inputs(earlier, inputs, lineage)
            arrival.restore_groups()
            applied, notes = results.take(shell, ending, result.parcel(), inputs.table, cell["own_imports"])
            self._notes += notes
            if result.snapshot is None:
                self._notes += arrival.record(ending, applied)
            else:
                changed = {name: shell.user_ns.get(name) for name in ending["descriptions"]}
                self._notes += incomplete_notes(changed, shell.user_ns)
                # If the user requeues the job, the cell should attach to it although these have changed.
                digests = {name: input_digest(value, shell.user_ns) for name, value in changed.items()}
                self._session.jobs.note_loaded(id, digests)
                self._notes += arrival.record_snapshot(result.snapshot["superseded"], applied)
        lineage.imports |= dict.fromkeys(name for name in cell["own_imports"] if name in sys.modules)
        lineage.note_job(id, applied.assigned, inputs.names)
        if ending["has_value"]:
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


class _LeftBehind:
    """The placeholder in ``_`` and ``Out`` for a last value that cannot be pickled."""

    def __repr__(self) -> str:
        return "<the value of the cell could not be transferred from the worker>"


def _check_keep(keep: object, body: str, namespace: dict[str, Any]) -> None:
    """Reject a misspelled name, because the variable that was meant would not be stored."""
    known = {*WORD.findall(body), *namespace}
    for name in keep if isinstance(keep, tuple) else ():
        if name not in known:
            raise UsageError(
                f"--keep names `{name}`, which is neither in this cell nor a variable.{nearest(name, known)}"
            )


def _changeable(code: cell_code.Code, inputs: Inputs) -> set[str]:
    """Return the variables that a cell assigns, and those of its inputs that are data that it may change."""
    unchanging = (*ATOMS, ModuleType, FunctionType, type)
    values = inputs.values
    data = {
        name for name in inputs.names if name not in values or not issubclass(type(values[name]), unchanging)
    }
    return data | code.own


def _detached_notes(variables: dict[str, list[str]]) -> list[str]:
    return [
        f"this cell gets {listed(names)} from before job {id}, which was interrupted but not cancelled. "
        f"To get that job's results, run its cell again. To stop it, run %lakeshore cancel {id}"
        for id, names in variables.items()
    ]


def _cell_id(shell: Any) -> object:
    """Return the front end's id for the running cell, or None if it provides none."""
    running = getattr(shell.displayhook, "exec_result", None)
    return getattr(getattr(running, "info", None), "cell_id", None)


def _stored_bytes(stored: Stored) -> int:
    """Return the size of the variables and files that a job has stored."""
    sizes = [each.size_bytes for each in stored.records()]
    sizes += [file.size_bytes for file in stored.written]
    if stored.ending is not None and "resided" in stored.ending:
        sizes += [group["size_bytes"] for group in stored.ending["resided"]["groups"]]
    return sum(sizes)


def _missed(stored: Stored) -> list[str]:
    return [] if stored.ending is None else stored.ending.get("missed", [])


def _error(row: JobRow, stored: Stored, applied: Applied, inputs: Inputs) -> BaseException:
    """Return the error that the cell raised. If the job stopped for another reason, raise our own error."""
    if row["state"] == State.CANCELLED:
        raise InvocationCancelled(f"job {row['id']} was cancelled.")
    if row["state"] == State.SUCCEEDED:
        raise LakeshoreError(
            f"job {row['id']} succeeded, but the variables that the cell assigned were not stored. See the "
            "job's output for the reason."
        )
    if stored.has_lacked_files:
        raise resend.error_of(row)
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
    unsent = inputs.cell["lookups"]["unsent"]
    for name in dict.fromkeys(lookups.named_by(error) + _missed(stored)):
        if name in unsent or name in inputs.left:
            lines.append(f"lakeshore: {lookups.not_sent(name, inputs.left)}.")
    if lines:  # IPython shows these instead of the frames in this process
        vars(error)["_render_traceback_"] = lambda: lines
    return error
