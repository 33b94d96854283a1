"""Take the result of a finished job: update the notebook's objects, and the kernel's records of them."""

from __future__ import annotations

import atexit
import contextlib
import linecache
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from lakeshore.analysis import lazy_imports
from lakeshore.cell_jobs.client.inputs import Inputs
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.held import download, unloadable
from lakeshore.cell_jobs.held.commands import release_at_exit
from lakeshore.cell_jobs.held.job_results import JobResults
from lakeshore.cell_jobs.held.placeholder import Placeholder
from lakeshore.cell_jobs.held.variables import HeldVariables, Link
from lakeshore.cell_jobs.reuse.earlier_cells import Earlier, is_same
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import Applied, apply, groups_of, pack_changes, variables_in
from lakeshore.cells.load import inputs_of, is_input
from lakeshore.cells.parcel import PROGRESS_BAR, Parcel
from lakeshore.cells.pickling.changes import Watch, names_holding
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import MISSING, Table, without_collections
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import Cell, CellSource, sources_of
from lakeshore.cells.resume import snapshots
from lakeshore.cells.resume.inspection import drop_live, incomplete_notes
from lakeshore.cells.settings import early_settings, environment, loggers, process_settings
from lakeshore.cells.shell import apply_settings, register_sources
from lakeshore.functions.capture import path_to
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.notes import listed
from lakeshore.operations.stored import Ending
from lakeshore.wire.last_changes import LastChange
from lakeshore.wire.parcel_records import MODULES, Kind, Record, records_from_stored

_MOST_PARTS: Final = 4
"""With more outdated objects than this, the note names whole variables."""
REPLACED: Final = "was replaced by the object loaded from the job"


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
        ending, applied, notes = take_results(job_results, ending, result.parcel())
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


def with_known_lines(sources: Mapping[str, CellSource]) -> dict[str, CellSource]:
    """Return a job's sources with the lines that this process has. A cell's file name identifies its text."""
    completed = {}
    for file, source in sources.items():
        known = [line.removesuffix("\n") for line in linecache.getlines(file)]
        pairs = zip_longest(known, source.text.split("\n"), fillvalue="")
        completed[file] = source._replace(text="\n".join(own or stored for own, stored in pairs))
    return completed


# Give the notebook the inputs of an earlier job, so that the job's changes can be applied to them. The job's
# result refers to its inputs by number. The notebook's objects keep their numbers as far as both parcels
# number alike, and get the job's content in place. The remaining inputs are loaded as copies.


def restore_inputs(earlier: Earlier, inputs: Inputs) -> list[str]:
    """Restore the inputs that differ from the job's, and number `inputs.table` as it did. Return notes."""
    table = inputs.table
    namespace = table.namespace
    old = earlier.cell["identity"]["variables"]
    new = inputs.cell["identity"]["variables"]
    differing = [
        name for name in inputs.names if name in old and old[name]["content"] != new[name]["content"]
    ]

    alike = _numbered_alike(earlier.cell, inputs.cell)
    table.truncate(1 + sum(alike.values()))  # number 0 is the namespace
    if differing and not restore_in_place(earlier, table, alike, differing):
        alike = {}
        table.truncate(1)
    copies = _load_copies(earlier, inputs, alike, differing)
    replaced = [namespace[name] for name, value in copies.items() if namespace[name] is not value]
    namespace.update(copies)
    notes = old_holders(replaced, namespace)

    different = [name for name in differing if not is_same(old[name], new[name])]
    if different:
        notes.insert(
            0,
            f"the job's values of {listed(different)} have replaced the notebook's. Variables that the cell "
            "does not use keep their values, even if they depend on those",
        )
    return notes


def _load(earlier: Earlier, table: Table, is_wanted: Callable[[Record], bool]) -> dict[str, Any]:
    return inputs_of(earlier.plane, earlier.envelope, earlier.cell, table, is_wanted)


def _with_objects(cell: Cell) -> list[Record]:
    return [record for record in records_from_stored(cell["records"]) if record.slots]


def _numbered_alike(old: Cell, new: Cell) -> dict[str, int]:
    """Return the leading records that both cells number identically, each with its number of objects."""
    alike = {}
    for was, now in zip(_with_objects(old), _with_objects(new), strict=False):
        # The base of a group is named after a job, which a repeated cell replaces.
        are_bases = Kind.HELD.includes(was.name) and Kind.HELD.includes(now.name)
        is_same = was.name == now.name or (are_bases and _content_of(was, old) == _content_of(now, new))
        if not is_same or was.shape != now.shape:
            break
        alike[was.name] = was.n_objects
    return alike


def _content_of(record: Record, cell: Cell) -> bytes:
    return cell["identity"]["variables"][record.name]["content"]


def restore_in_place(earlier: Earlier, table: Table, alike: Collection[str], differing: list[str]) -> bool:
    """Update the objects of a table to the job's inputs. Return False if some cannot be updated.

    This treats the job's inputs as if a cell had produced them from the notebook's objects.
    """
    theirs = Table({})
    # Loading an object may need the notebook's modules and functions, whose records have no objects.
    for name, value in variables_in(table.namespace).items():
        if name not in alike:
            theirs.namespace[name] = value
    loaded = _load(earlier, theirs, lambda record: record.name in alike)
    theirs.namespace.update(variables_in(loaded))
    if any(obj is MISSING for obj in theirs.objects):
        return False
    changes = Watch(table, portable=True).changes(theirs)
    if changes.replaced or changes.lost:
        return False

    not_assigned = dict(theirs.namespace)
    for name in differing:
        # An immutable value, such as a tuple of arrays, has no update and must be assigned instead.
        if name in alike and name in not_assigned and id(not_assigned[name]) not in theirs.numbers:
            del not_assigned[name]
    ending, parcel = pack_changes(theirs, not_assigned, changes, {})
    writable = Parcel(parcel.records, [bytearray(part) for part in parcel.parts])
    n_objects = len(table.objects)
    applied = apply(ending, writable, table, table.namespace)
    table.truncate(n_objects)  # the job does not know the objects that the updates have added
    return not applied.stale and not applied.missing


def _load_copies(
    earlier: Earlier, inputs: Inputs, alike: Collection[str], differing: list[str]
) -> dict[str, Any]:
    """Load the job's inputs that are not `alike`. Return those that must replace the notebook's variables."""
    numbered = {record.name for record in _with_objects(earlier.cell)}
    if not differing and numbered.issubset(alike):
        return {}
    table = inputs.table
    copies = _load(earlier, table, lambda record: is_input(record) and record.name not in alike)
    # An equal value without objects of its own can stay, unless it is an alias of a copied object.
    return {
        name: value
        for name, value in copies.items()
        if name in inputs.names and (name in differing or name in numbered or id(value) in table.numbers)
    }


class Taken(NamedTuple):
    """A job's ending with all held groups, what was applied, and notes for the user."""

    ending: Ending
    applied: Applied
    notes: list[str]


@without_collections()
def take_results(job_results: JobResults, ending: Ending, parcel: Parcel) -> Taken:
    """Apply a job's changes to the notebook."""
    shell = job_results.held_variables.shell
    table = job_results.table
    imports = job_results.cell["own_imports"]
    namespace = table.namespace
    _apply_process_settings(ending, imports)  # first, because loading a variable may import a module
    early_settings.apply(parcel)
    names_before = set(namespace)
    applied = apply(ending, parcel, table, namespace)
    drop_live(applied, namespace)
    ending = unloadable.hold(job_results, ending, parcel, applied)
    for group in groups_of(ending):
        for name in group["variables"]:  # they get placeholders, and notes of their own
            applied.missing.pop(name, None)
    notes = [*ending["notes"], *apply_settings(shell, applied.others)]
    notes += _missing_notes(applied, names_before)
    error = applied.errors.get(MODULES)
    if error is not None and not isinstance(error, ImportError):  # a module may work only on the worker
        notes.append(f"the cell's changes to the modules that it imported could not be returned: {error!r}")
    if applied.stale:
        notes.append(stale_note(applied.stale, _numbered_variables(table), table))
    replaced = [table.objects[number] for number in ending["replaced"]]
    changed = [table.objects[number] for number in ending["changed"]]
    replaced += _displaced_variables(applied, table, changed)
    notes += old_holders(replaced, namespace)
    return Taken(ending, applied, notes)


def _apply_process_settings(ending: Ending, imports: list[str]) -> None:
    environment.apply(ending["environment"])
    sys.path[:0] = [entry for entry in ending.get("prepended", ()) if entry not in sys.path]
    sys.path += [entry for entry in ending.get("appended", ()) if entry not in sys.path]
    folder = ending.get("folder")
    if folder:
        with contextlib.suppress(OSError):  # it has been removed since
            os.chdir(folder)
    process_settings.import_all([name for name in imports if name in ending["imported"]])
    lazy_imports.declare(ending.get("pending_imports", ()))
    loggers.share_log_files()


def _missing_notes(applied: Applied, names_before: Collection[str]) -> Iterator[str]:
    """Yield one note for each reason why variables did not come back."""
    for why in dict.fromkeys(applied.missing.values()):
        if why == PROGRESS_BAR:  # nobody uses a bar after its loop
            continue
        names = [name for name, reason in applied.missing.items() if reason == why]
        note = f"{listed(names)} could not be returned from the job: {why}"
        deleted = [name for name in names if name in names_before]
        if deleted:
            note += f". The old value of {listed(deleted)} was deleted"
        yield note


def _numbered_variables(table: Table) -> dict[str, Any]:
    """Return the variables that may contain an input. Searching all others could take long."""
    variables = variables_in(table.namespace).items()
    return {name: value for name, value in variables if id(value) in table.numbers or type(value) is tuple}


def _displaced_variables(applied: Applied, table: Table, changed: list[Any]) -> list[Any]:
    """Return the values of variables that were parts of objects which now have new parts."""
    if not applied.displaced:
        return []
    former = {id(obj) for obj in parts_of(applied.displaced, table.namespace)} - {
        id(obj) for obj in parts_of(changed, table.namespace)
    }
    values = variables_in(table.namespace).values()
    return [value for value in values if id(value) in former and not table.is_constant(type(value))]


def stale_note(numbers: Collection[int], variables: Mapping[str, Any], table: Table) -> str:
    """Return a note that names the outdated parts of the variables, since their other parts are current."""
    holders = {name: variables[name] for name in names_holding(numbers, variables, table)}
    parts = []
    if len(numbers) <= _MOST_PARTS:
        parts = [_shortest_path(table.objects[number], holders) for number in numbers]
    if parts and all(parts):
        return (
            f"the cell's changes to {listed(parts)} could not be applied in the notebook. "
            "Its other changes were applied"
        )
    subject = listed(holders) or "an object"
    return f"some or all of the cell's changes to {subject} could not be applied in the notebook"


def _shortest_path(obj: object, variables: Mapping[str, Any]) -> str:
    """Return an expression for an object within one of the variables, or "" if none is found."""
    paths = []
    for name, value in variables.items():
        with contextlib.suppress(Exception):  # the search reads attributes of the user's objects
            path = path_to(value, obj)
            if path is not None:
                paths.append(name + path)
    return min(paths, key=len, default="")


def old_holders(
    objects: list[Any], namespace: dict[str, Any], why: str = "could not be updated in place"
) -> list[str]:
    """Return a note that names the variables that still refer to one of these replaced objects, if any."""
    if not objects:
        return []
    wanted = set(map(id, objects))
    names = []
    for name, value in variables_in(namespace).items():
        is_history = name.startswith("_") or name in ("In", "Out")
        if is_history or type(value) is Placeholder:
            continue
        if any(id(obj) in wanted for obj in parts_of([value], namespace)):
            names.append(name)
    if not names:
        return []
    verb = "holds" if len(names) == 1 else "hold"
    return [f"{listed(names)} still {verb} the old object, which {why}"]
