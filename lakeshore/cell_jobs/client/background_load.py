"""Load the variables of a job that ran in the background, in place where possible."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.stored_code import check_python
from lakeshore.base.text import first_line, some
from lakeshore.cell_jobs.client import code as cell_code
from lakeshore.cell_jobs.client import collector
from lakeshore.cell_jobs.client.apply_result import (
    REPLACED,
    Result,
    ResultApplier,
    held_variables_of,
    old_holders,
    restore_in_place,
    with_known_lines,
)
from lakeshore.cell_jobs.client.inputs import Inputs, JobOptions, collect_reachable
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.client.unloaded import LoadedMark, Mark, changed_by, is_same_cell
from lakeshore.cell_jobs.held.download import held_digest_of
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import HeldVariables
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier, differing_variables
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey
from lakeshore.cells import rebuild
from lakeshore.cells.ending import variables_in
from lakeshore.cells.load import is_input
from lakeshore.cells.parcel import references_digest, unpack
from lakeshore.cells.pickling.changes import fast_digest, names_holding
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.request import FORMATS, Cell, GeneratorIdentity, cell_of, sources_of
from lakeshore.cells.settings import environment, process_settings
from lakeshore.cells.shell import register_sources
from lakeshore.cells.stored import Stored, parcel_in
from lakeshore.errors import CaptureError
from lakeshore.functions.transport import check_runtime
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.job_refs import envelope_of
from lakeshore.notebook.notes import listed
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.space import check_variables
from lakeshore.shipping.outside_files import missed_paths
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import is_submitted_cell
from lakeshore.wire.parcel_records import Kind, Record, label_of, records_from_stored

KEPT: Final = "_lakeshore_replaced"
"""The variable with the notebook's own values that the last load has replaced, by name."""
_MOST_SECONDS: Final = 60.0
"""After a longer job, the user would rather have its variables so far."""


class BackgroundLoad:
    """One load of a background job. Create it with `of`."""

    def __init__(self, shell: Any, job: Earlier) -> None:
        self._shell = shell
        self._session = session_of(shell)
        self._held_variables = held_variables_of(shell)
        self._job = job
        self._id = job.row["id"]
        origin = job.envelope.cfg["origin"]
        self._cell = self._session.unloaded.keys.get(self._id, CellKey(self._id, origin.get("cell_id")))
        self._before = variables_in(shell.user_ns)
        self._edited: set[str] = set()

    @classmethod
    def of(cls, shell: Any, plane: Plane, id: str) -> BackgroundLoad | None:
        """Return the load of a job, or None if it is no cell that has run in the background."""
        row = plane.get(id)
        envelope = envelope_of(plane, id)
        if row is None or envelope is None:
            return None
        if "background" not in envelope.cfg and id not in session_of(shell).unloaded.marks:
            return None
        check_variables(row)
        cell = cell_of(envelope)
        return None if cell is None else cls(shell, Earlier(plane, row, envelope, cell))

    def in_place(self, check_trust: Callable[[], None]) -> list[str] | None:
        """Load all variables of a finished job in place. Return the lines to print, or None if that fails."""
        job = self._job
        if job.row["state"] not in TERMINAL:
            return None
        stored = Stored(job.plane, self._id)
        stored.read_all(job.row)
        ending = stored.ending
        if (
            ending is None
            or not stored.is_complete
            or ending["format"] not in FORMATS
            or "resided" not in ending
        ):
            return None
        check_trust()
        check_python(f"the variables of job {self._id}", job.envelope.fn.get("runtime"))
        check_runtime(job.envelope.name, job.envelope.fn.get("runtime"), exact=False)
        names = changed_by(ending)
        if self._is_loaded(names):
            return [f"the notebook already has the variables of job {self._id}"]
        job.unused = set(ending.get("unused", ()))
        self.find_edited(names)
        notes = InPlace(self._shell, job, stored, self._edited).load()
        if notes is None:
            return None
        for name in ending.get("missed", ()):
            notes.append(f"the cell looked for a variable, but {collector.not_sent(name, {})}")
        lacked = lacked_paths(stored)
        if lacked:
            notes.append(f"the job lacked {some(lacked)} on the host. Run the cell again to send more files")
        loaded = sorted(names & self._shell.user_ns.keys())
        line = f"loaded {listed(loaded) or 'no variables'} from job {self._id}"
        return [line, *self.finish(names, is_whole=True), *notes]

    def _is_loaded(self, names: Collection[str]) -> bool:
        """Return whether this run of the job was loaded last, and its variables are unchanged since."""
        unloaded = self._session.unloaded
        if unloaded.last_loaded != (self._id, self._job.row["finished_at"]):
            return False
        return all(
            has_mark(self._held_variables, name, {unloaded.loaded[name].mark})
            for name in unloaded.loaded.keys() & names
        )

    def find_edited(self, names: Collection[str]) -> None:
        """Record which of these variables the notebook has changed, before they get the job's values."""
        self._edited = edited_among(
            self._held_variables, self._id, self._cell, names, digests_of(self._job.cell)
        )

    def finish(self, names: Collection[str], *, is_whole: bool) -> list[str]:
        """Record that some or all of the job's variables were loaded. Return notes."""
        namespace = self._shell.user_ns
        row = self._job.row
        unloaded = self._session.unloaded
        for name in names:
            unloaded.loaded.pop(name, None)
            if name in namespace:
                unloaded.loaded[name] = LoadedMark(mark_of(self._held_variables, name), self._cell)
        notes = self._keep_replaced()
        if row["state"] == State.CANCELLED:
            notes.insert(0, "the job was cancelled, so the cell has not run to its end")
        elif row["state"] == State.FAILED:
            notes.insert(
                0, f"the job failed before the end of the cell: {first_line(row['error'] or '', 200)}"
            )
        unloaded.last_loaded = None
        if is_whole and row["state"] in TERMINAL:
            unloaded.last_loaded = self._id, row["finished_at"]
            unloaded.forget(self._id)
            key = unloaded.keys.get(self._id)
            if key is not None:  # running the cell again now starts a new job
                self._session.jobs.note_finished(key, row)
            if row["state"] == State.SUCCEEDED:
                environment.discard(self._id)
        elif row["state"] in TERMINAL:
            unloaded.note_assigned(names)
        return notes

    def _keep_replaced(self) -> list[str]:
        """Keep the notebook's own values that were replaced or deleted, and return a note about them."""
        namespace = self._shell.user_ns
        before = self._before
        names = [
            name
            for name in sorted(self._edited)
            if name not in namespace or namespace[name] is not before[name]
        ]
        if not names:
            return []
        note = (
            f"the job's results have replaced {listed(names)}, which the notebook had changed in the meantime"
        )
        # The placeholder of a held variable is void once its name has another value.
        kept = {name: before[name] for name in names if not _is_held(before[name])}
        if kept:
            namespace[KEPT] = kept
            note += f". To get the notebook's value back, use {KEPT}[{next(iter(kept))!r}]"
        return [note]


def _is_held(value: object) -> bool:
    return type(value) is Placeholder and claim_of(value).group is not None


def mark_of(held_variables: HeldVariables, name: str) -> Mark:
    """Return the digest of a variable as a cell's identity has it, or else the `id` of its value."""
    namespace = held_variables.shell.user_ns
    value = namespace[name]
    if type(value) is Placeholder:
        return held_digest_of(held_variables, claim_of(value))
    return input_digest(value, namespace) or id(value)


def marks_at_start(
    held_variables: HeldVariables, changeable: Collection[str], known: Mapping[str, bytes]
) -> dict[str, Mark]:
    """Return a mark for each variable. Only `changeable` ones without a `known` digest are read."""
    marks: dict[str, Mark] = {}
    for name, value in variables_in(held_variables.shell.user_ns).items():
        if name in known:
            marks[name] = known[name]
        elif name in changeable:
            marks[name] = mark_of(held_variables, name)
        else:  # a function of the cell may still assign it
            marks[name] = id(value)
    return marks


def edited_among(
    held_variables: HeldVariables, job: str, cell: CellKey, names: Iterable[str], given: Mapping[str, bytes]
) -> set[str]:
    """Return the variables whose values would be lost if they got those of a job of this `cell`.

    Nothing is lost of a value that is unchanged since the cell ran, or has the digest of what the job was
    `given`. The same holds for the unchanged results of another job of the cell, which are an alternative.
    """
    namespace = held_variables.shell.user_ns
    unloaded = session_of(held_variables.shell).unloaded
    at_start = unloaded.marks.get(job, {})
    alternatives = {
        name: each.mark for name, each in unloaded.loaded.items() if is_same_cell(each.cell, cell)
    }
    edited = set()
    for name in namespace.keys() & set(names):
        known = {at_start.get(name), given.get(name), alternatives.get(name)}
        if id(namespace[name]) not in known and not has_mark(held_variables, name, known):
            edited.add(name)
    return edited


def has_mark(held_variables: HeldVariables, name: str, marks: Collection[Mark | None]) -> bool:
    """Return whether a variable has one of these marks, or had it before it was merely fetched."""
    namespace = held_variables.shell.user_ns
    if name not in namespace:
        return False
    fetched = held_variables.fetched.get(name)
    if fetched is not None and fetched.held in marks and type(namespace[name]) is not Placeholder:
        return fetched.digest == fast_digest(namespace[name], namespace)
    return mark_of(held_variables, name) in marks


# Apply the result of a background job to the notebook's objects, as if the cell had just finished. The
# notebook may have moved on. Its objects are updated only if they still have the content that the job got.
# Each other variable that the job has changed is replaced as a whole, so that no object has changes of both.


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


# Match the notebook's objects to those that an earlier job got, so that its changes can be applied. A job
# refers to objects by number. Where the notebook's object differs, a copy of the job's input takes its place.


class Numbering(NamedTuple):
    """The inputs of a job.

    Attributes
    ----------
    table : Table
        Their objects, numbered as in the job.
    copies : dict
        The variables for which the table has copies instead of the notebook's objects.
    """

    table: Table
    copies: dict[str, Any]


def digests_of(cell: Cell) -> dict[str, bytes]:
    """Return the digest of each variable that a cell gets."""
    variables = cell["identity"]["variables"].items()
    return {name: each["content"] for name, each in variables if Kind.VARIABLE.includes(name)}


def number_like(earlier: Earlier, inputs: Inputs, restorable: Collection[str]) -> Numbering | None:
    """Return the job's inputs, or None if a module or the base of a held group differs, or a copy fails.

    The notebook's objects stand for an input if they have its structure, and either have its content or
    are of a `restorable` variable. The notebook is not changed.
    """
    own = _OwnRecords(inputs)
    table = Table(inputs.table.namespace, shares_files=inputs.table.shares_files)
    copies = {}
    parcel = parcel_in(earlier.plane, earlier.cell["records"], earlier.envelope.args, 0)
    for record in parcel.records:
        name = record.name
        is_variable = Kind.VARIABLE.includes(name)
        if not is_variable and not record.slots and not Kind.MODULE.includes(name):
            continue
        has_content = name in restorable or _digest(earlier.cell, name) == _digest(inputs.cell, name)
        if has_content and own.fits(record, table, earlier.cell):
            own.add_to(table, name)
            continue
        if not is_variable:
            return None
        with rebuild.keeping_modules():
            [(_, value, error)] = unpack(
                parcel.only(record.__eq__).opened(earlier.plane), table, is_input=True
            )
        if error is not None:
            return None
        copies[name] = value
    return Numbering(table, copies)


def _digest(cell: Cell, name: str) -> bytes | None:
    """Return the digest of a value of a cell's parcel."""
    identity = cell["identity"]
    if name in identity["variables"]:
        return identity["variables"][name]["content"]
    return identity.get("other_modules", {}).get(label_of(name))


class _OwnRecords:
    """The values that the notebook would send now, each with the numbers of its objects."""

    def __init__(self, inputs: Inputs) -> None:
        self._inputs = inputs
        self._records: dict[str, Record] = {}
        self._numbers: dict[str, range] = {}
        first = 1  # number 0 is the namespace
        for record in records_from_stored(inputs.cell["records"]):
            self._records[record.name] = record
            self._numbers[record.name] = range(first, first + record.n_objects)
            first += record.n_objects

    def fits(self, theirs: Record, table: Table, cell: Cell) -> bool:
        """Return whether a value has the job's shape, and shares the same objects with earlier ones."""
        ours = self._records.get(theirs.name)
        if ours is None or (ours.shape, ours.n_objects) != (theirs.shape, theirs.n_objects):
            return False
        objects = self._inputs.table.objects
        shared = [id(objects[number]) for number in self._inputs.references[theirs.name]]
        if not all(key in table.numbers for key in shared):
            return False
        expected = cell["identity"].get("references", {}).get(theirs.name)
        return expected in (None, references_digest(table.numbers[key] for key in shared))

    def add_to(self, table: Table, name: str) -> None:
        """Give the objects of a value the next numbers of another table."""
        own = self._inputs.table
        numbers = self._numbers[name]
        shift = len(table.objects) - numbers.start
        table.bulks += [
            range(bulk.start + shift, bulk.stop + shift) for bulk in own.bulks if bulk.start in numbers
        ]
        for number in numbers:
            table.add(own.objects[number])


def lacked_paths(stored: StoredFacts) -> list[str]:
    """Return the paths that a job has used, and that only this machine has. See `Wanted.add`."""
    return sorted({*stored.missing, *missed_paths(Path.cwd(), stored.sought)})


def is_repeatable(row: JobRow, stored: Stored, inputs: Inputs) -> bool:
    """Return whether a finished job can be replaced by another, as if it had never run."""
    if row["state"] == State.CANCELLED or stored.written or stored.removed:
        return False
    has_started = stored.hardware is not None
    if has_started and inputs.job_inputs.groups:  # it may have changed variables that only its worker has
        return False
    return (row["finished_at"] or 0.0) - (row["started_at"] or 0.0) < _MOST_SECONDS or not has_started
