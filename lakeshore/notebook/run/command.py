"""`%%lakeshore run`: submit the cell or attach to its earlier job, show its output and load its variables."""

from __future__ import annotations

import argparse
import ast
import builtins
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

from blake3 import blake3
from IPython.core.error import UsageError

from lakeshore import settings, wire
from lakeshore.cells import environment
from lakeshore.cells.ending import Applied
from lakeshore.cells.job import ERROR, VALUE, run_cell
from lakeshore.cells.shell import register_sources
from lakeshore.cells.stored import Stored
from lakeshore.errors import CaptureTooLarge, Detached, InvocationCancelled, InvocationFailed, LakeshoreError
from lakeshore.functions.thunk import thunk
from lakeshore.functions.uses import packages_of
from lakeshore.ids import new_id
from lakeshore.notebook import fetch, jobs
from lakeshore.notebook.origin import origin
from lakeshore.notebook.run import code as cell_code
from lakeshore.notebook.run import earlier as earlier_jobs
from lakeshore.notebook.run import results, sent_files
from lakeshore.notebook.run.earlier import Earlier
from lakeshore.notebook.run.inputs import Inputs, collect
from lakeshore.notebook.run.outputs import Follower
from lakeshore.notebook.run.session import session_of
from lakeshore.notebook.run.status import Remark, Status
from lakeshore.notebook.source import FUTURES
from lakeshore.notebook.surface import can_ask
from lakeshore.notebook.variables import require_consent
from lakeshore.notebook.written import recorded
from lakeshore.operations.summary import run_time
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane, Submission, check_name, check_tags
from lakeshore.planes.place import environment_id
from lakeshore.planes.requirements import Requirements
from lakeshore.queues.batch import Batch
from lakeshore.queues.differences import new_differences
from lakeshore.states import TERMINAL, State
from lakeshore.text import age, size

WORTH_ASKING_SECONDS: Final = 10.0
"""The user is only asked about an earlier job that is unfinished, or that ran for at least this long."""


class Run:
    """One execution of a cell under ``%%lakeshore run``."""

    def __init__(self, shell: Any, options: argparse.Namespace, plane: Plane) -> None:
        self._shell, self._session, self._options, self._plane = shell, session_of(shell), options, plane
        self._queue = check_name(options.queue or settings.read().queue or "default", "queue")
        self._notes: list[str] = []

    def run(self, header: str, body: str, number: str) -> BaseException | None:
        """Run the cell. Return the error that it raised, or None."""
        __tracebackhide__ = True
        shell, options, plane = self._shell, self._options, self._plane
        flags, count = shell.compile.flags & FUTURES, int(number.partition(".")[0])
        code = cell_code.read(shell, body, filename=f"<lakeshore cell {number}>", flags=flags)
        if not code.tree.body:
            return None
        require_consent(shell, plane, is_given=options.allow_pickled)
        file = shell.compile.cache(code.text, count)
        found = capabilities(plane)
        is_local = found.path is not None or found.in_memory
        found.prepare()
        placement = found.placement()
        inputs = collect(
            shell,
            self._session.lineage,
            code,
            file=file,
            allowed=options.env,
            is_local=is_local,
            is_hosted=placement is not None,
        )
        inputs.cell |= {"code": code.text, "file": file, "count": count, "flags": shell.compile.flags}
        inputs.cell |= {
            "is_quiet": code.is_quiet,
            "own_imports": code.imports,
            "may_retry": options.retries > 0,
        }
        same = f"{ast.dump(code.tree)} {code.is_quiet} {Path.cwd()} {environment_id()}"
        if placement is not None:
            same += f" {placement['directory']} {placement.get('python')}"
        tag = f"cell:{blake3(same.encode('utf-8', 'backslashreplace')).hexdigest(10)}"
        place = tag, _cell_id(shell)
        earlier = self._earlier(inputs, tag, is_repeated=place in self._session.finished)
        if earlier is None:
            id = self._submit(
                inputs, tag, origin(shell, number=number, source=recorded(f"{header}\n{body}", 1))
            )
        else:
            id = earlier.row["id"]
        inputs.parcel.parts.clear()
        shell.user_ns["_lakeshore"] = id
        status = Status(shell, id, self._queue if earlier is None else earlier.row["queue"])
        status.notes, status.is_attached = self._notes, earlier is not None
        row, stored = self._follow(id, status, earlier)
        self._session.finished.add(place)
        self._session.jobs.add(id)
        self._session.detached.discard(id)
        environment.discard(id)
        self._notes += map(Remark, fetch.describe(stored))
        if inputs.shipment is not None:
            self._notes += sent_files.unsent_differences(inputs.cell["identity"]["shipment"], stored)
        for each in stored.written:
            path = os.path.normpath(Path(stored.folder or "", each.name))
            self._session.written[path] = each
        applied = Applied()
        try:
            if stored.is_complete:
                require_consent(shell, plane, id, is_given=options.allow_pickled)
                with results.uninterrupted():
                    applied = self._take(stored, inputs, earlier)
            elif row["started_at"] and row["state"] != State.SUCCEEDED:
                self._notes.append("the job stored no variables, so the notebook's variables are unchanged")
        finally:
            status.show(row, last=True)
        if row["state"] != State.SUCCEEDED or not stored.is_complete:
            return _error(row, stored, applied, inputs, shell.user_ns)
        return None

    def _earlier(self, inputs: Inputs, tag: str, *, is_repeated: bool) -> Earlier | None:
        """Return the job to attach to, or None. Add a note if an earlier job exists but is not used."""
        options, plane = self._options, self._plane
        if options.attach is not None:
            return self._named(inputs)
        waiting, used = self._session.detached, self._session.jobs
        if options.fresh or (is_repeated and not waiting):
            return None
        earlier = earlier_jobs.find(
            plane,
            self._queue,
            tag,
            inputs.cell,
            lambda job: job in waiting if is_repeated else job not in used,
            self._session.written,
        )
        if earlier is None:
            return None
        row = earlier.row
        job = f"job {row['id']} ({row['state']}, submitted {age(row['submitted_at'])})"
        cancel = (
            ""
            if row["state"] in TERMINAL
            else f". The earlier job continues; stop it with %lakeshore cancel {row['id']}"
        )
        if earlier.changed:
            self._notes.append(
                Remark(
                    f"the cell runs as a new job, because {results.listed(earlier.changed, '{}')} changed "
                    f"since the earlier {job}{cancel}"
                )
            )
        elif not earlier.is_usable:
            self._notes.append(
                Remark(
                    f"the cell runs as a new job, because the earlier {job} did not succeed. To get the "
                    f"earlier job's variables, run %lakeshore load {row['id']}"
                )
            )
        elif earlier.unsure:
            problem = (
                f"{job} ran the same code, but the following inputs differ: "
                f"{results.listed(earlier.unsure, '{}')}"
            )
            if self._wants_earlier(row, problem):
                return earlier
            self._notes.append(
                Remark(
                    f"the cell runs as a new job. The earlier {problem}. To use the earlier job instead, "
                    f"add --attach {row['id']}{cancel}"
                )
            )
        else:
            if earlier.unchecked:
                self._notes.append(
                    "the job read files on another machine. If those files have changed, add --fresh to run "
                    "the cell again"
                )
            return earlier
        return None

    def _named(self, inputs: Inputs) -> Earlier:
        ref = self._options.attach
        if self._options.fresh:
            raise UsageError(
                "--fresh starts a new job and --attach reuses an earlier one. Pass only one of them."
            )
        id = jobs.resolve(self._plane, ref, self._shell.user_ns, newest=True)[0]
        row = self._plane.get(id)
        earlier = (
            None
            if row is None
            else earlier_jobs.compared(self._plane, row, inputs.cell, self._session.written)
        )
        if earlier is None:
            raise UsageError(
                f"cannot attach to job {ref}, because it was not started by %%lakeshore run. Use %lakeshore "
                "load instead of --attach."
            )
        if earlier.cell["code"] != inputs.cell["code"]:
            self._notes.append("the job ran code that differs from the current code of this cell")
        return earlier

    def _wants_earlier(self, row: JobRow, problem: str) -> bool:
        seconds = run_time(row, time.time()) or 0.0
        if not can_ask(self._shell) or (row["state"] in TERMINAL and seconds < WORTH_ASKING_SECONDS):
            return False
        answer = input(f"lakeshore: {problem}. Use that job instead of running the cell again? [y/N] ")
        return answer.strip().lower() in ("y", "yes")

    def _submit(self, inputs: Inputs, tag: str, place: dict[str, Any]) -> str:
        options, parcel, id = self._options, inputs.parcel, new_id()
        limit = settings.payload_limit()
        if limit is not None and parcel.size > limit:
            largest = sorted(parcel.records, key=lambda record: -sum(record.sizes))[:3]
            named = ", ".join(
                f"`{each.name}` ({size(sum(each.sizes))})" for each in largest if ":" not in each.name
            )
            raise CaptureTooLarge(
                f"the cell's variables total {size(parcel.size)}, which exceeds the limit of {size(limit)} "
                f"(LAKESHORE_MAX_PAYLOAD). Largest variables: {named}. Load the data from a file in this "
                "cell instead."
            )
        # Libraries read the environment when they are imported, so another environment needs a new process.
        process = blake3(self._session.token + repr((inputs.cell["environment"], inputs.private)).encode())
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
            process=process.hexdigest(8),
            shown=[wire.pack([]), wire.pack({})],
            params=[],
            logging=None,
        )
        if inputs.shipment is not None:
            call = call.with_cfg(files=inputs.shipment)
        with Batch(self._plane) as batch:
            envelope = call.__envelope__(id=id, plane=self._plane, split=batch.split)
            envelope.fn = {
                **envelope.fn,
                "source": None,
                "where": f"cell {place['cell']}",
            }  # for display
            envelope.fn["uses"] = packages_of(inputs.used)
            for text in new_differences(self._plane, self._queue, [Requirements.of(envelope.fn)]):
                sys.stdout.write(f"lakeshore: {text}\n")
            names = dict(zip(map(builtins.id, parts), parcel.names(), strict=True))
            batch.split.label = lambda origin: names.get(builtins.id(origin), "the cell's variables")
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

    def _follow(self, id: str, status: Status, earlier: Earlier | None) -> tuple[JobRow, Stored]:
        """Show the job until it finishes, and read its variables. An interrupt detaches or cancels it."""
        plane = self._plane
        follower = Follower(
            self._shell, plane, id, self._queue if earlier is None else earlier.row["queue"], status
        )
        stored = Stored(plane, id)
        try:
            try:
                if earlier is None or earlier.row["state"] not in TERMINAL:
                    follower.ensure_worker()
                status.show(None if earlier is None else earlier.row)
                row = follower.follow()
            except KeyboardInterrupt:
                if self._options.on_interrupt != "cancel":
                    raise
                plane.cancel(id)
                row = follower.follow()
            stored.read_all(row)
            for item in stored.output:
                follower.show(item)
        except KeyboardInterrupt:
            self._session.detached.add(id)
            status.detached(plane)
            raise Detached(
                "detached: the notebook stopped waiting for the job to finish. The job was not cancelled"
            ) from None
        return row, stored

    def _take(self, stored: Stored, inputs: Inputs, earlier: Earlier | None) -> Applied:
        shell, lineage, table, cell = self._shell, self._session.lineage, inputs.table, inputs.cell
        if earlier is not None:
            cell = earlier.cell
            register_sources(shell, cell["sources"])
            table, notes = results.restore_inputs(earlier, inputs, lineage)
            self._notes += notes
        applied, notes = results.take(shell, stored, table, cell["own_imports"])
        self._notes += notes
        lineage.imports |= dict.fromkeys(name for name in cell["own_imports"] if name in sys.modules)
        lineage.note_job(stored.id, applied.assigned, inputs.names)
        assert stored.ending is not None
        if stored.ending["has_value"]:
            value = applied.more.get(VALUE, _LeftBehind())
            shell.displayhook.update_user_ns(value)
            shell.displayhook.fill_exec_result(value)
        return applied


class _LeftBehind:
    """The placeholder in ``_`` and ``Out`` for a last value that cannot be pickled."""

    def __repr__(self) -> str:
        return "<the value of the cell could not be transferred from the worker>"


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
    error, lines = applied.more.get(ERROR), list((stored.ending or {}).get("traceback", ()))
    if not isinstance(error, BaseException):
        error = InvocationFailed.from_row(row)
        if not lines or error.type == "TimeoutError":
            raise error
    if isinstance(error, NameError) and (name := str(error).partition("'")[2].partition("'")[0]) in namespace:
        why = inputs.left.get(name, "the cell does not refer to it by name. Mention it in the cell")
        lines.append(f"lakeshore: `{name}` was not sent to the worker: {why}.")
    if lines:
        vars(error)["_render_traceback_"] = lambda: lines
    return error
