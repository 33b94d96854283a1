"""The outcome of a cell: its new variables and changes, which the job packs and the notebook applies."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.lazy_imports import LAZY_MODULES
from lakeshore.analysis.modules import is_own, names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.text import first_line, size
from lakeshore.cells.bulks.columns import ids_of
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling import links
from lakeshore.cells.pickling.changes import Changes, NoHash
from lakeshore.cells.pickling.picklers import Copy, Probe, can_pickle
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.trained.left_behind import left_behind_note
from lakeshore.cells.updates import Update, in_columns, target_of
from lakeshore.functions.completions import Inspection
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.operations.stored import Ending
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import UPDATES, Kind, Record, label_of

_OF_TORCH_COMPILE: Final = (
    r"__(compiled_fn|resume_at|builtins_dict|import|gen_rand_values|comprehension|warnings_warn_wrapper)_\w+"
    r"|_\w*\d{8}_c\d+"
)
"""The globals that `torch.compile` adds beside a function, for generated code that stays in its process."""
_NOT_VARIABLES: Final = re.compile(rf"(?!{LAZY_MODULES})__\w+__|get_ipython|exit|quit|{_OF_TORCH_COMPILE}")
_LEAST_BYTES: Final = 64 * 1024
"""Smaller results are never left out for their own size."""
_ONLY_IN_PROCESS: Final = "some results of the cell will be lost when the worker's process ends"


def generated_in(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the globals that `torch.compile` has added to a namespace."""
    pattern = re.compile(_OF_TORCH_COMPILE)
    return {name: value for name, value in namespace.items() if pattern.fullmatch(str(name))}


def variables_in(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the user's variables in a namespace, without the names that Python and IPython add."""
    return {
        name: value
        for name, value in dict(namespace).items()
        if isinstance(name, str) and Kind.VARIABLE.includes(name) and not _NOT_VARIABLES.fullmatch(name)
    }


class Outcome(NamedTuple):
    """What a cell returns.

    Attributes
    ----------
    values : mapping
        The variables to assign.
    others : mapping
        Values that are not variables, by their names in the parcel.
    probes : mapping
        The probes that have already read some of the values or all updates, by their names in the parcel.
    """

    values: Mapping[str, Any]
    changes: Changes
    others: Mapping[str, Any]
    probes: Mapping[str, Probe] = {}


def assigned_variables(table: Table, before: Mapping[str, Any], changes: Changes) -> dict[str, Any]:
    """Return the variables to return from a cell that started with the variables `before`."""
    assigned = {}
    for name, value in variables_in(table.namespace).items():
        # A tuple has no number and no update, so it is sent again in case one of its items was replaced.
        may_hold_replaced = changes.replaced and type(value) not in ATOMS and id(value) not in table.numbers
        earlier = before.get(name, MISSING)
        if (earlier is not value or may_hold_replaced) and not _was_only_resolved(earlier, value):
            assigned[name] = value
    return assigned


def _was_only_resolved(before: object, now: Any) -> bool:
    """Return whether a variable was a lazy import, which gives the same value in the notebook."""
    if not lazy_imports.has_become(before, now):
        return False
    name = lazy_imports.read(before).module
    if not is_own(sys.modules.get(name)):
        return names_installed_module(name)
    origins = [origin_of(each.__name__) for each in (sys.modules[name], now) if is_own(each)]
    # A change deep within an object may be invisible, so a module with objects returns through its variable.
    return not any(origin.has_objects or origin.has_changed() for origin in origins)


def pack_changes(
    table: Table, before: Mapping[str, Any], changes: Changes, others: Mapping[str, Any]
) -> tuple[Ending, Parcel]:
    """Return the summary and the parcel of all changes by a cell that started with the variables `before`."""
    return pack_outcome(table, before, Outcome(assigned_variables(table, before, changes), changes, others))


def pack_outcome(table: Table, before: Mapping[str, Any], outcome: Outcome) -> tuple[Ending, Parcel]:
    """Return the summary and the parcel of an outcome."""
    now = variables_in(table.namespace)
    changes = outcome.changes
    packer = Packer(table, hasher=NoHash, is_result=True)
    for name, probe in outcome.probes.items():
        packer.add_probed(name, probe)
    lost = changes.lost + _add_updates(packer, changes.updates, table)
    for name, value in outcome.values.items():
        if name not in packer.probes:
            packer.add(name, value)
    for name, value in outcome.others.items():
        packer.add(name, value, loose=True)
    packer.add_links(is_result=True)
    parcel = packer.pack(first=(UPDATES,))
    targets = [target_of(update) for update in changes.updates]
    changed = [table.numbers[key] for key in ids_of(targets)]
    if UPDATES in packer.refused:
        lost += changed
    assigned = {name for name, value in outcome.values.items() if before.get(name, MISSING) is not value}
    ending = Ending(
        changed=changed,
        replaced=changes.replaced,
        lost=lost,
        deleted=sorted(before.keys() - now.keys()),
        refused={name: why for name, why in packer.refused.items() if name in assigned},
        descriptions=descriptions(now, packer.probes, targets),
        notes=[left_behind_note(label, "job") for label in _left_behind(packer, targets)],
    )
    for why in filter(None, (client_obstacle(table.objects[number], table) for number in changes.lost)):
        ending["notes"].append(f"only later jobs have the state of a client, because {why}")
    return ending, parcel


def _left_behind(packer: Packer, targets: list[Any]) -> list[str]:
    """Return the labels of what a result lacks. The packer sees only the new state of an update's target."""
    inspection = Inspection()
    with contextlib.suppress(Exception):  # a failure here must not cost the job its result
        for target in targets:
            inspection.add(target)
    return sorted(inspection.labels.union(packer.left_behind))


def client_obstacle(obj: object, table: Table) -> str | None:
    """Return why a numbered client can no longer be pickled, or None for any other object."""
    if CLIENTS.for_class(type(obj)) is None:
        return None
    packer = Packer(table)
    packer.add("it", Copy(obj))
    return packer.refused.get("it")


def _add_updates(packer: Packer, updates: list[Update], table: Table) -> list[int]:
    """Add the updates that can be pickled. Return the numbers of the targets of the others."""
    if not updates or UPDATES in packer.probes or packer.add(UPDATES, in_columns(updates)) is not None:
        return []
    fit = []
    lost = []
    for update in updates:
        if can_pickle(update, table):
            fit.append(update)
        else:
            lost.append(table.numbers[id(target_of(update))])
    packer.add(UPDATES, fit)
    return lost


@dataclass(slots=True)
class Applied:
    """The result of `apply`.

    Attributes
    ----------
    assigned : list of str
        The variables that were set.
    missing : dict
        For each variable that the cell assigned but that could not be loaded, the reason.
    stale : list of int
        The numbers of objects that the cell changed, but that could not be updated in this process.
    displaced : list
        The former attributes of objects that could only be updated as a whole, such as a Keras model.
    others : dict
        The values of the parcel that are not variables, by their names there.
    errors : dict
        For each value of the parcel that could not be loaded, the error.
    """

    assigned: list[str] = field(default_factory=list)
    missing: dict[str, str] = field(default_factory=dict)
    stale: list[int] = field(default_factory=list)
    displaced: list[Any] = field(default_factory=list)
    others: dict[str, Any] = field(default_factory=dict)
    errors: dict[str, Exception] = field(default_factory=dict)


def apply(ending: Ending, parcel: Parcel, table: Table, into: dict[str, Any]) -> Applied:
    """Update the objects of a table in place, and set and delete the variables of `into`.

    A variable that could not be loaded is also deleted, since its old value would look like the cell's.
    """
    applied = Applied(missing=dict(ending["refused"]), stale=list(ending.get("lost", ())))
    for name, value, error in unpack(parcel, table):
        if error is not None:
            applied.errors[name] = error.with_traceback(None)  # its frames would keep the parcel alive
        if name == UPDATES and error is not None:
            applied.stale += ending["changed"]
        elif name == UPDATES:
            _update_all(value, table, applied)
        elif not Kind.VARIABLE.includes(name):
            if error is None:
                applied.others[name] = value
        elif error is None:
            into[name] = value
            applied.assigned.append(name)
        else:
            why = first_line(f"loading it raised {type(error).__name__}: {error}", 200)
            applied.missing.setdefault(name, why)  # the ending explains a value that was left out
    for name in (*ending["deleted"], *applied.missing):
        into.pop(name, None)
    return applied


def _update_all(updates: list[Update], table: Table, applied: Applied) -> None:
    relinks = links.preserving(map(target_of, updates))
    for update, target, *arguments in updates:
        try:
            displaced = update(target, *arguments)
            if displaced is not None:
                applied.displaced.append(displaced)
        except panics.or_errors():  # it runs the `__setstate__` of the user's classes
            applied.stale.append(table.numbers[id(target)])
    for relink in relinks:
        relink()


class Process(NamedTuple):
    """The process that has a cell's held groups.

    Attributes
    ----------
    n_objects : int
        The size of the job's table, which ends with the objects of the returned parcel.
    keep_unstored : callable
        Turns a group into one that exists only in this process, for the given reason.
    """

    n_objects: int
    keep_unstored: Callable[[HeldGroup, str], object]


def leaving_out(ending: Ending, parcel: Parcel, problem: str, process: Process | None) -> Iterator[None]:
    """Remove the largest remaining result from an ending and its parcel at each step."""
    sizes: list[tuple[int, HeldGroup | Record]] = [(each.size_bytes, each) for each in parcel.records]
    sizes += [(group["size_bytes"], group) for group in groups_of(ending)]
    for size_bytes, result in sorted(sizes, key=lambda pair: -pair[0]):
        if size_bytes < _LEAST_BYTES:
            return
        why = f"{size(size_bytes)} could not be stored ({problem.rstrip('.')})"
        if not isinstance(result, Record):
            assert process is not None
            _leave_out_group(result, ending, process, why)
        else:
            if process is not None:
                for group in _built_on(result, ending, parcel, process):
                    _leave_out_group(group, ending, process, why)
            _leave_out_record(result, ending, parcel, why)
        ending["is_partial"] = True
        yield


def _built_on(record: Record, ending: Ending, parcel: Parcel, process: Process) -> list[HeldGroup]:
    """Return the groups that refer to objects of this record, or of a later one, which may share them."""
    later = parcel.records[parcel.records.index(record) :]
    first = process.n_objects - sum(each.n_objects for each in later)
    return [group for group in groups_of(ending) if max(group["base"], default=-1) >= first]


def groups_of(ending: Ending) -> list[HeldGroup]:
    """Return the held groups that a cell has made."""
    return ending["resided"]["groups"] if "resided" in ending else []


def _leave_out_record(record: Record, ending: Ending, parcel: Parcel, why: str) -> None:
    """Empty a value's pickle. Loading it then fails, and the objects of later values keep their numbers."""
    index = parcel.records.index(record)
    first = sum(len(earlier.sizes) for earlier in parcel.records[:index])
    parcel.parts[first : first + len(record.sizes)] = [memoryview(b"")]
    parcel.records[index] = record._replace(sizes=[0])
    if Kind.VARIABLE.includes(record.name):
        ending["refused"][record.name] = why
        ending["descriptions"].pop(record.name, None)
    elif "notes" in ending:
        what = (
            "the cell's changes to its inputs" if record.name == UPDATES else f"the {label_of(record.name)}"
        )
        ending["notes"].append(f"{what} could not be returned from the job: {why}")


def _leave_out_group(group: HeldGroup, ending: Ending, process: Process, why: str) -> None:
    if group["index"] is None:
        return
    for name in group["variables"]:
        if ending["descriptions"].pop(name, None) is not None:
            ending["refused"][name] = why
    # The notebook gives the reason for each variable.
    note = _ONLY_IN_PROCESS if group["variables"] else f"{_ONLY_IN_PROCESS}: {why}"
    if note not in ending["notes"]:
        ending["notes"].append(note)
    process.keep_unstored(group, why)
