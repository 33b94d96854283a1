"""Apply the variables and settings of a finished job to the notebook."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.analysis import lazy_imports
from lakeshore.cell_jobs.client.holders import old_holders
from lakeshore.cell_jobs.held import unloadable
from lakeshore.cell_jobs.held.job_results import JobResults
from lakeshore.cells.ending import Applied, apply, variables_in
from lakeshore.cells.oversized_results import groups_of
from lakeshore.cells.parcel import PROGRESS_BAR, Parcel
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.resume.inspection import drop_live
from lakeshore.cells.settings import early_settings, environment, loggers, process_settings
from lakeshore.cells.shell import apply_settings
from lakeshore.functions.capture import path_to
from lakeshore.notebook.notes import listed
from lakeshore.operations.stored import Ending
from lakeshore.wire.parcel_records import MODULES

_MOST_PARTS: Final = 4
"""With more outdated objects than this, the note names whole variables."""


class Taken(NamedTuple):
    """A job's ending with all held groups, what was applied, and notes for the user."""

    ending: Ending
    applied: Applied
    notes: list[str]


@without_collections()
def take(job_results: JobResults, ending: Ending, parcel: Parcel) -> Taken:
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
