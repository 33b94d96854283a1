"""Compare the variables that an earlier job got with those of the present cell."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from lakeshore.cell_jobs.reuse.own_modules import differing_names
from lakeshore.cell_jobs.reuse.read_files import Outputs, differing_files
from lakeshore.cell_jobs.reuse.stale_files import Differences
from lakeshore.cells.request import Cell, VariableIdentity
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import Plane
from lakeshore.wire.parcel_records import Kind, label_of, records_from_stored


def unused_by(plane: Plane, id: str, cell: Cell) -> set[str]:
    """Return the spare variables that a job has ended without looking up."""
    if "lookups" not in cell or not cell["lookups"]["spare"]:
        return set()
    stored = StoredFacts.of(plane, id, until_ending=True)
    return set() if stored.ending is None else set(stored.ending.get("unused", ()))


def compare_variables(
    theirs: Cell,
    cell: Cell,
    loaded: Mapping[str, bytes | None],
    unused: set[str],
    outputs: Outputs,
    found: Differences,
) -> list[str]:
    """Add the variables that differ to `found`. Return those that differ only by unseeded random numbers."""
    old = theirs["identity"]
    new = cell["identity"]
    redrawn = []
    firm = {*theirs["firm"], *cell["firm"]}
    if unused:  # so the job has ended, and has looked up its other spare variables
        firm.update(theirs["lookups"]["spare"])
    # The user has only looked at the job's progress, which is no reason to start it again.
    inspected = {name for name, now in new["variables"].items() if loaded.get(name) == now["content"]}
    ignored = inspected | unused | same_timers(theirs, cell)
    for name in sorted((old["variables"].keys() | new["variables"].keys()) - ignored):
        was = old["variables"].get(name)
        now = new["variables"].get(name)
        verdict = _compare_variable(was, now, outputs, is_firm=name in firm)
        if verdict == "changed":
            found.changed.append(f"`{label_of(name)}`")
        elif verdict == "unsure":
            found.unsure.append(f"`{label_of(name)}`")
        elif verdict == "redrawn":
            redrawn.append(name)
    if redrawn or found.unsure:
        sources = differing_names(old["sources"], new["sources"])
        others = [f"`{name}`" for name in sorted({*sources, *_edited_beside(theirs, cell, outputs)})]
        found.unsure += [other for other in others if other not in found.unsure]
    elif (
        not found.changed
        and not inspected
        and _groups(theirs) == _groups(cell)
        and not _share_alike(theirs, cell, unused)
    ):
        found.unsure.append("which variables share objects")
    return redrawn


def same_timers(theirs: Cell, cell: Cell) -> set[str]:
    """Return the variables from which both cells only measure durations. They are no inputs."""
    return set(theirs["identity"].get("timers", ())).intersection(cell["identity"].get("timers", ()))


def _compare_variable(
    was: VariableIdentity | None, now: VariableIdentity | None, outputs: Outputs, *, is_firm: bool
) -> Literal["same", "redrawn", "unsure", "changed"]:
    if was is None or now is None:
        # One that the cell does not need may be left over from an earlier run of the cell.
        return "changed" if is_firm else "same"
    if was["content"] == now["content"] or is_held_alike(was, now):
        return "same"
    if "origin" not in was or "origin" not in now:
        return "unsure"
    if "files" not in was:
        return "redrawn" if _is_redrawn_since_release(was, now) else "unsure"
    files = differing_files(was["files"], now["files"], outputs)
    is_drawn = was["drawn"] and now["drawn"]
    # Without random numbers, a file that was only named is the likely cause too.
    if was["origin"] != now["origin"] or files == "read" or (files == "named" and not is_drawn):
        return "changed" if is_firm else "unsure"
    if is_drawn and files is None and was["history"] == now["history"] and was["shapes"] == now["shapes"]:
        return "redrawn"
    return "unsure"


def _is_redrawn_since_release(was: VariableIdentity, now: VariableIdentity) -> bool:
    """Judge a record of an earlier release. Its digests match only if it has left out none of the inputs."""
    has_files = any(stamps for stamps, _ in now["files"].values())
    is_alike = was["origin"] == now["origin"] and was["history"] == now["history"]
    return was["drawn"] and now["drawn"] and is_alike and not has_files


def _edited_beside(theirs: Cell, cell: Cell, outputs: Outputs) -> list[str]:
    """Return the variables that would be restored with the inputs, although that would undo an edit."""
    old = theirs["identity"].get("related", {})
    edited = []
    for name, now in cell["identity"].get("related", {}).items():
        is_restored = name in old and may_restore_beside(theirs, cell, name)
        if is_restored and _compare_variable(old[name], now, outputs, is_firm=False) == "unsure":
            edited.append(name)
    return edited


def equal_beside(theirs: Cell, cell: Cell) -> set[str]:
    """Return the variables beside the inputs that need no restoring, since the draw has not affected them."""
    old = theirs["identity"].get("related", {})
    new = cell["identity"].get("related", {})
    return {name for name in old.keys() & new.keys() if old[name]["content"] == new[name]["content"]}


def may_restore_beside(theirs: Cell, cell: Cell, name: str) -> bool:
    """Return whether a job has stored a variable beside its inputs, which the same code has drawn here."""
    now = cell["identity"].get("related", {}).get(name)
    return now is not None and now["drawn"] and theirs["identity"]["beside"].get(name) == now["origin"]


def is_held_alike(was: VariableIdentity, now: VariableIdentity) -> bool:
    """Return whether a variable has the value of the same held groups, even if only one kernel fetched it."""
    return "held" in was and was["held"] == now.get("held")


def _groups(cell: Cell) -> set[str]:
    return {record.name for record in records_from_stored(cell["records"]) if Kind.HELD.includes(record.name)}


def _share_alike(theirs: Cell, cell: Cell, unused: set[str]) -> bool:
    """Return whether the variables of two cells, which have equal contents, also share the same objects."""
    if _shapes(theirs, unused) != _shapes(cell, unused):
        return False
    old = theirs["identity"].get("references", {})
    return not differing_names(old, cell["identity"].get("references", {}))


def _shapes(cell: Cell, unused: set[str]) -> list[tuple[str, bytes]]:
    firm = set(cell["firm"]) - unused
    records = records_from_stored(cell["records"])
    return [(record.name, record.shape) for record in records if record.slots and record.name in firm]
