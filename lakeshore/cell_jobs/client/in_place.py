"""Apply the result of a background job to the notebook's objects, as if the cell had just finished.

The notebook may have moved on. Its objects are updated only if they still have the content that the job got.
Each other variable that the job has changed is replaced as a whole, so that no object has changes of both.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from lakeshore.cell_jobs.client import code as cell_code
from lakeshore.cell_jobs.client.apply_result import Result, ResultApplier, held_variables_of
from lakeshore.cell_jobs.client.holders import REPLACED, old_holders
from lakeshore.cell_jobs.client.inputs import Inputs, JobOptions, collect_reachable
from lakeshore.cell_jobs.client.known_lines import with_known_lines
from lakeshore.cell_jobs.client.numbering import Numbering, digests_of, number_like
from lakeshore.cell_jobs.client.restore import restore_in_place
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.unloaded import changed_by
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier, differing_variables
from lakeshore.cells.load import is_input
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import without_collections
from lakeshore.cells.request import Cell, GeneratorIdentity, sources_of
from lakeshore.cells.settings import process_settings
from lakeshore.cells.shell import register_sources
from lakeshore.cells.stored import Stored
from lakeshore.errors import CaptureError
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.notes import listed
from lakeshore.wire.origin import is_submitted_cell
from lakeshore.wire.parcel_records import Kind, label_of, records_from_stored


class InPlace:
    """One attempt to load a finished job in place.

    Parameters
    ----------
    edited : set of str
        Those of the job's results that the notebook has changed too. Any others that are found are added.
    """

    def __init__(self, shell: Any, job: Earlier, stored: Stored, edited: set[str]) -> None:
        assert stored.ending is not None
        self._shell = shell
        self._job = job
        self._stored = stored
        self._ending = stored.ending
        self._edited = edited
        self._held_variables = held_variables_of(shell)
        self._link = self._held_variables.link(job.plane, job.row["queue"])
        self._notes: list[str] = []
        self._applier = ResultApplier(shell, self._link, job.row["id"], self._notes)

    def load(self) -> list[str] | None:
        """Update the notebook and return notes. Return None if only copies of all variables can be loaded."""
        process_settings.import_all(self._job.cell["imports"])
        with self._held_variables.revealed():
            inputs = self._collect() if self._has_groups_as_then() else None
            is_loaded = inputs is not None and self._take(inputs)
        self._held_variables.tidy()
        return self._notes if is_loaded else None

    def _has_groups_as_then(self) -> bool:
        """Return whether the notebook's held groups are those that the job got, rather than its results."""
        groups = self._held_variables.groups
        for given in self._job.cell["resident"]["groups"]:
            description = given["group"]
            group = groups.get(description["version"])
            if group is None or group.description["index"] != description["index"]:
                return False
            if not description["variables"].keys() <= set(self._held_variables.names_in(group)):
                return False
        return not any(group["version"] in groups for group in self._ending["resided"]["groups"])

    def _collect(self) -> Inputs | None:
        """Return what the job's code would get from the notebook now."""
        cell = self._job.cell
        code = cell_code.read(self._shell, cell["code"], filename=cell["file"], flags=0, has_header=False)
        code = cell_code.after(self._shell, cell.get("replay"), code)
        options = JobOptions(is_hosted=False)  # no file is sent
        try:
            inputs = collect_reachable(self._held_variables, self._link, code, cell["count"], options)
        except CaptureError:  # a variable can no longer be pickled
            return None
        inputs.parcel.parts.clear()
        inputs.names = [name for name in inputs.names if name not in self._job.unused]
        return inputs

    def _take(self, inputs: Inputs) -> bool:
        ours = digests_of(inputs.cell)
        differing = {name for name, digest in digests_of(self._job.cell).items() if ours.get(name) != digest}
        if differing and self._is_equivalent(inputs, differing):
            self._applier.take(self._result(inputs), inputs, self._job)
            return True
        results = changed_by(self._ending)
        # These have another job's results, or other random numbers, and get this job's inputs first.
        restorable = (differing & results & ours.keys()).difference(self._edited, inputs.job_inputs.claims)
        register_sources(self._shell, with_known_lines(sources_of(self._job.cell)))
        numbering = number_like(self._job, inputs, restorable)
        if numbering is None:
            return False
        result = self._result(inputs)
        with uninterrupted(), without_collections():
            if not self._restore(numbering, restorable):
                return False
            replaced = self._apply(result, inputs, numbering)
        # The job's list of its changes omits a variable if it has changed a very deep part of it.
        self._edited |= (differing & ours.keys() & replaced) - results
        needed = {*self._job.cell["firm"]}
        others = sorted((differing & needed & ours.keys()) - results - replaced)
        if others:
            self._notes.append(f"the job used other values of {listed(others)} than the notebook has now")
        return True

    def _is_equivalent(self, inputs: Inputs, differing: set[str]) -> bool:
        """Return whether the inputs differ only as they did when the cell attached to the job.

        The notebook then gets the job's inputs too, as it would without ``--background``.
        """
        job = self._job
        marks = session_of(self._shell).unloaded.marks.get(job.row["id"])
        cannot_attach = "sweep" in job.envelope.cfg or is_submitted_cell(job.envelope.cfg)
        if marks is None or cannot_attach or differing & job.unused:
            return False
        labels = {f"`{name}`" for name in differing}
        if not labels.issuperset(differing_variables(job.cell, inputs.cell, {}, job.unused)):
            return False
        ours = digests_of(inputs.cell)
        return all(name in ours and marks.get(name) == ours[name] for name in differing)

    def _restore(self, numbering: Numbering, restorable: Collection[str]) -> bool:
        """Give the `restorable` variables the job's inputs. Return whether the table then has all."""
        job = self._job
        table = numbering.table
        in_place = [name for name in restorable if name not in numbering.copies]
        records = {record.name for record in records_from_stored(job.cell["records"]) if is_input(record)}
        if in_place and not restore_in_place(job, table, records, in_place):
            return False
        # A copy that is a view of memory in the notebook may differ from what the job got.
        digests = digests_of(job.cell)
        return all(
            input_digest(copy, table.namespace) == digests[name] for name, copy in numbering.copies.items()
        )

    def _apply(self, result: Result, inputs: Inputs, numbering: Numbering) -> set[str]:
        """Apply the result. Return the variables that got the copies which the job has changed."""
        namespace = self._shell.user_ns
        ending = self._ending
        changed = [*ending["changed"], *ending["replaced"], *ending["lost"]]
        for group in ending["resided"]["groups"]:
            changed += [group["base"][index] for index in (*group["outdated"], *group["unkept"])]
        names = names_holding(changed, numbering.copies, numbering.table) if numbering.copies else []
        replaced = [namespace[name] for name in names if name in namespace]
        namespace.update((name, numbering.copies[name]) for name in names)
        inputs.table = numbering.table
        self._applier.apply(result, inputs, self._job)
        self._notes += old_holders(replaced, namespace, REPLACED)
        return set(names)

    def _result(self, inputs: Inputs) -> Result:
        """Return the job's result, without the settings that the notebook has changed too."""
        theirs = self._job.cell
        ours = inputs.cell
        settings = _changed_settings(theirs, ours)
        is_own = self._job.envelope.cfg["process"] == session_of(self._shell).jobs.process
        generators = _advanced_generators(theirs, ours, is_own=is_own)
        parcel = self._stored.parcel()
        kept = [label_of(record.name) for record in parcel.records if record.name in settings]
        parcel = parcel.only(lambda record: record.name not in settings and record.name not in generators)

        ending = self._ending.copy()
        ending["environment"] = {}
        for name, value in self._ending["environment"].items():
            if ours["environment"].get(name) in (theirs["environment"].get(name), value, None):
                ending["environment"][name] = value
            else:
                kept.append(f"${name}")
        if kept:
            self._notes.append(
                f"the notebook keeps its own {listed(kept, '{}')}, which the job has also changed"
            )
        return Result(ending, lambda: parcel, snapshot=None)


def _changed_settings(theirs: Cell, ours: Cell) -> set[str]:
    """Return the library settings that the notebook has changed since, by their names in a parcel."""
    old = theirs["identity"]["settings"]
    new = ours["identity"]["settings"]
    return {Kind.SETTING.name_for(label) for label in old.keys() & new.keys() if old[label] != new[label]}


def _advanced_generators(theirs: Cell, ours: Cell, *, is_own: bool) -> set[str]:
    """Return the generators that the notebook has used since, and that the job's state could rewind."""
    names = set()
    for module, fields in theirs["identity"]["generators"].items():
        was = GeneratorIdentity(*fields)
        now = GeneratorIdentity(*ours["identity"]["generators"].get(module, fields))
        if was.digest != now.digest and (is_own or now.is_seeded):
            names.add(Kind.SETTING.name_for(process_settings.generator_label(module)))
    return names
