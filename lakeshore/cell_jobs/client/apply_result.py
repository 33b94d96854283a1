"""Take the result of a finished job: update the notebook's objects, and the kernel's records of them."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from lakeshore.cell_jobs.client import results
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.known_lines import with_known_lines
from lakeshore.cell_jobs.client.restore import restore_inputs
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.held import download
from lakeshore.cell_jobs.held.commands import release_at_exit
from lakeshore.cell_jobs.held.job_results import JobResults
from lakeshore.cell_jobs.held.variables import HeldVariables, Link
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import Applied
from lakeshore.cells.oversized_results import groups_of
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.request import sources_of
from lakeshore.cells.resume import snapshots
from lakeshore.cells.resume.inspection import incomplete_notes
from lakeshore.cells.shell import register_sources
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.operations.stored import Ending
from lakeshore.wire.last_changes import LastChange


class Result(NamedTuple):
    """The changes of a finished job. If it was killed, they are those of its `snapshot`."""

    ending: Ending
    parcel: Callable[[], Parcel]
    snapshot: snapshots.State | None


def held_variables_of(shell: Any) -> HeldVariables:
    """Return the kernel's record of held variables, which the first job creates."""
    session = session_of(shell)
    if session.hook.held_variables is None:
        session.hook.held_variables = HeldVariables(shell, download.fetch)
        atexit.register(release_at_exit, session)
    return session.hook.held_variables


class ResultApplier:
    """Takes the result of the job `id`, and adds to `notes`. Use it within `HeldVariables.revealed`."""

    def __init__(self, shell: Any, link: Link, id: str, notes: list[str]) -> None:
        self._shell = shell
        self._session = session_of(shell)
        self._link = link
        self._id = id
        self._notes = notes

    def take(self, result: Result, inputs: Inputs, earlier: Earlier | None) -> Applied:
        """Apply a result to the inputs, which first get the values that an `earlier` job got."""
        with uninterrupted(), without_collections():
            self._link.stored_cells.add(inputs.cell["file"])
            if earlier is not None:
                register_sources(self._shell, with_known_lines(sources_of(earlier.cell)))
                self._notes += restore_inputs(earlier, inputs)
            return self.apply(result, inputs, earlier)

    def apply(self, result: Result, inputs: Inputs, earlier: Earlier | None) -> Applied:
        """Apply a result to `inputs.table`, which is numbered as in the job. Call it without interrupts."""
        shell = self._shell
        jobs = self._session.jobs
        light = self._session.light
        ending = result.ending
        cell = inputs.cell if earlier is None else earlier.cell
        is_own = earlier is None or earlier.envelope.cfg["process"] == jobs.process
        job_results = JobResults(
            held_variables_of(shell), self._link, self._id, cell, inputs.table, inputs.job_inputs.plan, is_own
        )
        job_results.restore_groups()
        ending, applied, notes = results.take(job_results, ending, result.parcel())
        self._notes += notes
        touched: set[str] = set()
        if result.snapshot is None:
            touched = _changed_by_groups(ending, inputs)  # before they are replaced by placeholders
            self._notes += job_results.record(ending, applied)
        else:
            changed = {name: shell.user_ns.get(name) for name in ending["descriptions"]}
            self._notes += incomplete_notes(changed, shell.user_ns)
            # If the user requeues the job, the cell should attach to it although these have changed.
            digests = {name: input_digest(value, shell.user_ns) for name, value in changed.items()}
            jobs.note_loaded(self._id, digests)
            self._notes += job_results.record_snapshot(result.snapshot["superseded"], applied)
        light.imports |= dict.fromkeys(name for name in cell["own_imports"] if name in sys.modules)
        read = {*cell["firm"], *inputs.job_inputs.claims}
        touched.update(applied.assigned, ending.get("descriptions", ()))
        changes = {name: LastChange(self._id, name in read) for name in touched}
        light.note_job(applied.assigned, changes)
        self._session.unloaded.note_assigned(applied.assigned)
        return applied


def _changed_by_groups(ending: Ending, inputs: Inputs) -> set[str]:
    """Return the inputs that a job has changed in place, if the changes are held instead of returned."""
    table = inputs.table
    objects = [
        table.objects[group["base"][index]]
        for group in groups_of(ending)
        for index in (*group["outdated"], *group["unkept"], *group["lost"])
    ]
    variables = {name: table.namespace[name] for name in inputs.names if name in table.namespace}
    return set(descriptions(variables, (), objects))
