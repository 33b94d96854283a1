"""`%%lakeshore run`: prepare the cell, find or submit its job, follow the job and take its variables."""

from __future__ import annotations

import argparse
import functools
import gc
import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.analysis.parsing import WORD
from lakeshore.base.credentials import masked_text
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import nearest, size, some, timestamp
from lakeshore.cell_jobs.client import background, background_load, collector
from lakeshore.cell_jobs.client import code as cell_code
from lakeshore.cell_jobs.client.apply_result import (
    REPLACED,
    Result,
    ResultApplier,
    held_variables_of,
    old_holders,
)
from lakeshore.cell_jobs.client.attach import Attachment
from lakeshore.cell_jobs.client.background_load import digests_of, marks_at_start
from lakeshore.cell_jobs.client.flags import mistaken_queue_notes
from lakeshore.cell_jobs.client.inputs import Inputs, JobOptions, collect_reachable
from lakeshore.cell_jobs.client.outputs import Follower
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.status import Status
from lakeshore.cell_jobs.client.submission import Prepared, Submitter
from lakeshore.cell_jobs.debugging import attach_frames
from lakeshore.cell_jobs.held.download import free_memory
from lakeshore.cell_jobs.held.job_inputs import hold_as_for
from lakeshore.cell_jobs.held.variables import Link
from lakeshore.cell_jobs.reuse.cell_identity import cell_tag
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cell_jobs.variables import require_consent
from lakeshore.cells.ending import Applied, groups_of
from lakeshore.cells.opened import written
from lakeshore.cells.resume import inspection
from lakeshore.cells.settings import environment, process_settings
from lakeshore.cells.stored import Stored
from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    TransportError,
    VariableGone,
)
from lakeshore.notebook import job_refs
from lakeshore.notebook.notes import listed
from lakeshore.notebook.origin import origin
from lakeshore.notebook.panels.displays import publish
from lakeshore.notebook.panels.surface import NO_NOTICES, shows_notices
from lakeshore.notebook.space import warn_if_low
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.notebook.windows import require_cell_worker
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import name_of, run_time
from lakeshore.planes.contract import JobRow, Plane, check_name
from lakeshore.planes.hosted import host_of
from lakeshore.planes.owners import user_of
from lakeshore.queues import failures
from lakeshore.queues.notice import text_of_ending
from lakeshore.shipping.project import Wanted
from lakeshore.states import TERMINAL, State
from lakeshore.wire.large import LARGE
from lakeshore.wire.parcel_records import ERROR, FRAMES, VALUE
from lakeshore.worker import job_folder
from lakeshore.worker.outcome import OUT_OF_GPU_MEMORY
from lakeshore.worker.running.missing_software import ON_SHARED_WORKER

_MANY_MODULES: Final = 200
_record_folder: Final = functools.lru_cache(maxsize=1)(job_folder.record_folder)
"""Lets a worker recognize that a job's directory has been moved."""
_UNCHANGED: Final = "the job stored no variables, so the notebook's variables are unchanged"


class Run:
    """One execution of a cell under ``%%lakeshore run``.

    Attributes
    ----------
    notes : list of str
        Sentences for the status line, or for the lines above the panel.
    """

    def __init__(self, shell: Any, options: argparse.Namespace, plane: Plane) -> None:
        self._shell = shell
        self._session = session_of(shell)
        self._options = options
        self._plane = plane
        self._queue = check_name(options.queue or settings.read().queue or "default", "queue")
        self._held_variables = held_variables_of(shell)
        self._submitter: Submitter | None = None
        self.notes: list[str] = []

    def run(self, header: str, body: str, number: str) -> BaseException | None:
        """Run the cell. Return the error that it raised, or None."""
        __tracebackhide__ = True
        require_cell_worker(self._plane, self._queue)
        if self._options.fresh and self._options.attach is not None:
            raise UsageError(
                "--fresh starts a new job and --attach reuses an earlier one. Pass only one of them."
            )
        cell = self.prepare(header, body, number)
        if cell is None:
            return None
        self.notes += mistaken_queue_notes(self._options)
        if self._options.grid:
            from lakeshore.cell_jobs.sweeps.command import GridRun  # it would delay every first cell

            GridRun(self._shell, self, cell, self._options, self._plane, self._queue).run()
            return None
        with self._held_variables.revealed():
            id, inputs, earlier = self._find_or_submit(cell)
            changeable = background.changeable(cell.code, inputs)
        self._shell.user_ns["_lakeshore"] = id
        if self._options.background:
            if earlier is not None:
                self.notes.insert(0, f"attached to job {id} from {timestamp(earlier.row['submitted_at'])}")
            self.show_in_background(cell, [id], changeable, digests_of(inputs.cell))
            return None

        status = Status(self._shell, id, self._queue)
        status.notes = self.notes
        status.is_attached = earlier is not None
        status.cancels_on_interrupt = self._options.on_interrupt == "cancel"
        if self._options.notify:
            ask_permission(id)
        row, stored = self._follow(id, status, earlier, changeable, cell.code)
        if self._options.notify:
            notify_page(self._plane, row)
        self._session.jobs.note_finished(cell.key, row)
        if self._submitter is not None and row["state"] == State.SUCCEEDED:
            self._submitter.note_success()
        self._session.unloaded.forget(id)
        environment.discard(id, may_be_requeued=row["state"] != State.SUCCEEDED)
        wanted = self._session.wanted[cell.key.tag]
        lacked = background_load.lacked_paths(stored)
        if wanted.add(lacked):
            if background_load.is_repeatable(row, stored, inputs):
                status.notes = [f"the job needs {some(lacked)}, so the cell runs again"]
                status.show(row, last=True)
                return Run(self._shell, self._options, self._plane).run(header, body, number)
            wanted.can_ask = False
            self.notes.append(f"if you run the cell again, it gets {some(lacked)}")
        if lacked and row["state"] == State.SUCCEEDED:
            self.notes.append(f"the job did not find your {some(lacked)}, so its result may be incomplete")
        try:
            applied = self._take(row, stored, inputs, earlier)
        finally:
            status.show(row, last=True)
        warn_if_low(self._plane, has_grown=inputs.parcel.size + _stored_bytes(stored) >= LARGE)
        if row["state"] != State.SUCCEEDED or not stored.is_complete:
            try:
                error = _error(row, stored, applied, inputs)
            except failures.FAILURES as failure:
                failures.link(failure, self._plane, id)
                attach_frames(failure, applied.others.get(FRAMES), self._shell.user_ns)
                raise
            failures.link(error, self._plane, id)
            attach_frames(error, applied.others.get(FRAMES), self._shell.user_ns)
            return error
        return None

    def prepare(self, header: str, body: str, number: str, *, loads: bool = True) -> Prepared | None:
        """Read and check the cell and its options. Return None if it has no code.

        If the caller `loads` the job's variables, the user's consent is checked before anything is stored.
        """
        __tracebackhide__ = True
        shell = self._shell
        plane = self._plane
        options = self._options
        flags = shell.compile.flags & FUTURES
        filename = f"<lakeshore cell {number}>"
        code = cell_code.read(shell, body, filename=filename, flags=flags)
        if not code.tree.body:
            return None
        _check_keep(options.keep, body, shell.user_ns)
        self.notes += self._session.hashes.check_job(code.tree, code.inner)
        if loads:
            require_consent(shell, plane, is_given=options.allow_pickled)
        host = host_of(plane)
        host.prepare()
        after = self._ids_of(options.after)
        after_any = self._ids_of(options.after_any)
        self._session.unloaded.check_needs(code.reads, [*after, *after_any])
        tag = cell_tag(code.tree, is_quiet=code.is_quiet, placement=host.placement())
        key = CellKey(tag, _cell_id(shell))
        _record_folder(str(Path.cwd()))
        wanted = self._session.wanted.setdefault(key.tag, Wanted())
        if options.background or options.grid or not loads:
            wanted.can_ask = False
        last_job = self._session.unloaded.last_job_of(key)
        is_hosted = host.placement() is not None
        if last_job is not None and (is_hosted or user_of(plane)):  # nobody has followed it to its end
            wanted.add(background_load.lacked_paths(StoredFacts.of(plane, last_job)))
        may_retry = options.retries != 0
        job_options = JobOptions(
            options.env, may_retry, is_hosted, wanted=wanted, shares_files=options.share_files
        )
        place = origin(shell, number=number, source=f"{header}\n{body}")
        place["account"] = job_folder.account_id()
        if isinstance(key.id, str):
            place["cell_id"] = key.id
        self._held_variables.tidy()
        count = int(number.partition(".")[0])
        return Prepared(code, key, job_options, count, place, after, after_any)

    def _ids_of(self, refs: list[str]) -> tuple[str, ...]:
        namespace = self._shell.user_ns
        return tuple(id for ref in refs for id in job_refs.resolve(self._plane, ref, namespace, newest=True))

    def collect(self, cell: Prepared) -> Inputs:
        """Return the inputs of a cell. Call it within `HeldVariables.revealed`."""
        link = self._held_variables.link(self._plane, self._queue)
        # The next plain cell would fetch them anyway, and only objects that are sent are updated in place.
        fetches_all = self._options.background and link.is_local
        return collect_reachable(
            self._held_variables, link, cell.code, cell.number, cell.options, fetches_all=fetches_all
        )

    def submitter(self) -> Submitter:
        """Return the context manager that submits jobs of the cell."""
        self._session.jobs.agreed_at = 0.0  # later cells may depend on a new job in ways that no record shows
        return Submitter(self._plane, self._queue, self._options, self._session.jobs.process)

    def _find_or_submit(self, cell: Prepared) -> tuple[str, Inputs, Earlier | None]:
        """Return the id of the cell's job, its inputs, and the job itself if it is an earlier one."""
        namespace = self._shell.user_ns
        inputs = self.collect(cell)
        attachment = Attachment(self._shell, self._options, self._plane, self._queue)
        earlier = attachment.find(cell, inputs)
        attachment.ask_about_previous(cell, [] if earlier is None else [earlier.row["id"]])
        if earlier is None:
            self.notes += _detached_notes(self._session.jobs.take_detached(inputs.names))
            with self.submitter() as submitter:
                id = submitter.add(cell, inputs)
            self._submitter = submitter
        else:
            id = earlier.row["id"]
            self._queue = earlier.row["queue"]  # `--attach` may name a job of another queue
            outdated = collector.outdated_spares(earlier, inputs.cell, namespace)
            is_held_again = not self._options.background and self._hold_again(earlier, inputs)
            if inputs.job_inputs.fetch_as_for(earlier.cell) or outdated or is_held_again:
                inputs = self.collect(cell._replace(options=cell.options._replace(without=outdated)))
            # They are no inputs of that job, so its values must not replace them.
            inputs.names = [name for name in inputs.names if name not in earlier.unused]
        attachment.settle_previous()
        self._session.jobs.started.add(cell.key)
        self.notes += self._session.unloaded.notes({*inputs.names, *cell.code.reads}, reader=cell.key)
        self.notes += attachment.notes + inputs.notes
        inputs.parcel.parts.clear()  # the pickles may be large, and the job may run for hours
        return id, inputs, earlier

    def _hold_again(self, earlier: Earlier, inputs: Inputs) -> bool:
        """Undo the fetching of variables that an earlier job got as held. Return whether there were any."""
        dropped = hold_as_for(earlier.cell, self._held_variables, inputs.job_inputs.link)
        mutable = [obj for obj in dropped if id(obj) in inputs.table.numbers]
        self.notes += old_holders(mutable, self._shell.user_ns, REPLACED)
        return bool(dropped)

    def show_in_background(
        self,
        cell: Prepared,
        ids: list[str],
        changeable: Collection[str],
        digests: Mapping[str, bytes] | None = None,
    ) -> None:
        """Leave the jobs of a cell running, and show the notes and their live panel."""
        self.leave_in_background(cell, ids, changeable, digests or {})
        background.show(self._plane, self._queue, ids, self.notes, notifies=self._options.notify)

    def leave_in_background(
        self, cell: Prepared, ids: list[str], changeable: Collection[str], digests: Mapping[str, bytes]
    ) -> None:
        """Record what a load of these jobs must know. `digests` has the known ones of the variables."""
        for id in ids:
            self._session.jobs.note_detached(id, ())
        marks = marks_at_start(self._held_variables, changeable, digests)
        self._session.unloaded.add(self._plane, ids, cell.key, changeable, marks)
        warn_if_low(self._plane, has_grown=True)

    def _follow(
        self, id: str, status: Status, earlier: Earlier | None, variables: set[str], code: cell_code.Code
    ) -> tuple[JobRow, Stored]:
        """Show the job until it finishes, and read its variables. An interrupt detaches or cancels it."""
        plane = self._plane
        follower = Follower(self._shell, plane, id, self._queue, status)
        try:
            try:
                if earlier is None or earlier.row["state"] not in TERMINAL:
                    follower.ensure_worker()
                if earlier is not None:
                    follower.read_place()
                status.show(None if earlier is None else earlier.row)
                _preload(code.libraries_to_preload())
                row = follower.follow()
            except KeyboardInterrupt:
                if self._options.on_interrupt != "cancel":
                    raise
                plane.cancel(id)
                row = follower.follow()
            stored = follower.read_stored(row)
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

    def _take(self, row: JobRow, stored: Stored, inputs: Inputs, earlier: Earlier | None) -> Applied:
        """Bring the files and the variables of a finished job into the notebook."""
        shell = self._shell
        cell = inputs.cell if earlier is None else earlier.cell
        if stored.folder is not None:  # otherwise the job ran in the notebook's own directory
            from lakeshore.cell_jobs import fetch

            self.notes += fetch.bring_back(row, stored, cell["identity"].get("shipment"))
            if inputs.shipment is not None:
                self.notes += fetch.unsent_differences(inputs.cell["identity"]["shipment"]["files"], stored)
        if row["state"] == State.SUCCEEDED:  # otherwise the error says so
            for name in _missed(stored):
                self.notes.append(
                    f"the cell looked for a variable, but {collector.not_sent(name, inputs.left)}"
                )
        if not stored.is_complete:
            self.notes += written.abandon(inputs.table.objects, since=row["submitted_at"])
        result = self._result(row, stored)
        if result is None:
            return Applied()
        require_consent(shell, self._plane, row["id"], is_given=self._options.allow_pickled)
        applier = ResultApplier(
            shell, self._held_variables.link(self._plane, self._queue), row["id"], self.notes
        )
        with self._held_variables.revealed():
            applied = applier.take(result, inputs, earlier)
            if result.ending["has_value"]:
                value = applied.others.get(VALUE, _LeftBehind())
                shell.displayhook.update_user_ns(value)
                shell.displayhook.fill_exec_result(value)
        self._held_variables.tidy()
        return applied

    def _result(self, row: JobRow, stored: Stored) -> Result | None:
        """Return the changes that a finished job has stored, or else those of its snapshot, or None."""
        if stored.is_complete:
            assert stored.ending is not None
            return Result(stored.ending, stored.parcel, snapshot=None)
        if not row["fence"] or row["state"] == State.SUCCEEDED:  # it never started, or needs no note
            return None
        return last_snapshot(self._held_variables.link(self._plane, self._queue), row, self.notes)


class _LeftBehind:
    """The placeholder in ``_`` and ``Out`` for a last value that cannot be pickled."""

    def __repr__(self) -> str:
        return "<the value of the cell could not be transferred from the worker>"


def _preload(modules: list[str]) -> None:
    """Import modules while the job imports them too."""
    n_before = len(sys.modules)
    process_settings.import_all(modules)
    if len(sys.modules) > n_before + _MANY_MODULES:
        gc.collect()  # their objects make a full collection due, which would delay one of the next cells


def _check_keep(keep: object, body: str, namespace: dict[str, Any]) -> None:
    """Reject a misspelled name, because the variable that was meant would not be stored."""
    known = {*WORD.findall(body), *namespace}
    for name in keep if isinstance(keep, tuple) else ():
        if name not in known:
            raise UsageError(
                f"--keep names `{name}`, which is neither in this cell nor a variable.{nearest(name, known)}"
            )


def _detached_notes(variables: dict[str, list[str]]) -> list[str]:
    return [
        f"this cell gets {listed(names)} from before a job that was interrupted but not cancelled. "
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
    if stored.ending is not None:
        sizes += [group["size_bytes"] for group in groups_of(stored.ending)]
    return sum(sizes)


def _missed(stored: Stored) -> list[str]:
    return [] if stored.ending is None else stored.ending.get("missed", [])


def _error(row: JobRow, stored: Stored, applied: Applied, inputs: Inputs) -> BaseException:
    """Return the error that the cell raised. If the job stopped for another reason, raise our own error."""
    if row["state"] == State.CANCELLED:
        raise InvocationCancelled(f"job {shorten_ids(row['id'])} was cancelled.")
    if row["state"] == State.SUCCEEDED:
        raise LakeshoreError(
            "the job succeeded, but the variables that the cell assigned were not stored. See the "
            "job's output for the reason."
        )
    if stored.has_lacked_files:
        raise TransportError(InvocationFailed.from_row(row).message)  # it names the files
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
    if (failure := InvocationFailed.from_row(row)).type == OUT_OF_GPU_MEMORY:
        lines.append(f"lakeshore: {failure.type}: {failure.message.splitlines()[0]}")
    elif ON_SHARED_WORKER in failure.message:
        lines.append(f"lakeshore: {failure.message[failure.message.index(ON_SHARED_WORKER) :]}")
    unsent = inputs.cell["lookups"]["unsent"]
    for name in dict.fromkeys(collector.named_by(error) + _missed(stored)):
        if name in unsent or name in inputs.left:
            lines.append(f"lakeshore: {collector.not_sent(name, inputs.left)}.")
    # Jupyter saves the message too, although it shows only these lines.
    error.args = tuple(masked_text(each) if type(each) is str else each for each in error.args)
    if lines:  # IPython shows these instead of the frames in this process
        vars(error)["_render_traceback_"] = lambda: lines
    return error


def ask_permission(id: str) -> None:
    """Let the browser ask whether it may show notifications, while the user is still looking."""
    _run_script("", id, refused=NO_NOTICES)


def notify_page(plane: Plane, row: JobRow) -> None:
    """Show the notification about a finished job."""
    name = name_of(plane, row["id"]) or ""
    _run_script(text_of_ending(name, [row["state"]], run_time(row, time.time())), row["id"], refused="")


def _run_script(text: str, id: str, *, refused: str) -> None:
    if shows_notices():
        from lakeshore_widgets import notice  # it may not be installed

        publish({"application/javascript": notice.script(text, id=id, refused=refused), "text/plain": ""})


def last_snapshot(link: Link, row: JobRow, notes: list[str]) -> Result | None:
    """Return the snapshot that the notebook should apply, or None. Add a note that says which."""
    id = row["id"]
    # A larger snapshot is only loaded if the user asks for it.
    most_bytes = free_memory() if link.is_local else settings.large_variable_bytes()
    try:
        head = inspection.latest(link.plane, id)
        if head is not None and head.size_bytes > most_bytes:
            notes.append(
                f"{_UNCHANGED}. To get those of its {head.describe(row)}, which has "
                f"{size(head.size_bytes)}, run %lakeshore load {shorten_ids(id)}"
            )
            return None
        found = None if head is None else inspection.download(link.plane, id)
    except LakeshoreError as error:  # it must not hide the job's own error
        notes.append(f"{_UNCHANGED}. Its snapshot could not be read: {error}")
        return None
    if found is None:
        notes.append(_UNCHANGED)
        return None
    head, parcel = found
    notes.append(f"the job stored no final variables, so the notebook has those of its {head.describe(row)}")
    return Result(head.ending, lambda: parcel, head.state)
