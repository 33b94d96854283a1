"""Record the held groups and the live objects that a finished job has left."""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import compress
from types import CodeType, FrameType, ModuleType, TracebackType
from typing import Any, Final

from lakeshore.analysis.modules import loaded_own_modules, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.search import Search
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import size
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import Claim, Group, HeldVariables, Link
from lakeshore.cells import arrays
from lakeshore.cells.ending import Applied
from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.pickling.changes import NoHash
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import Cell
from lakeshore.cells.resident.live_groups import storage_of, tensors_among
from lakeshore.cells.resident.mirror import Plan, result_serials
from lakeshore.cells.resident.request import Residency, is_value_name, serials_of
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.notes import Remark, listed
from lakeshore.operations.stored import Ending, Resided
from lakeshore.wire.held_records import HeldGroup, identity_of
from lakeshore.wire.parcel_records import VALUE

_NOT_ENTERED: Final = frozenset(
    {*ATOMS, CodeType, FrameType, TracebackType, Placeholder, Claim, Group, HeldVariables}
)


@dataclass(slots=True)
class JobResults:
    """The results of one job. Call its methods within `HeldVariables.revealed`.

    Attributes
    ----------
    cell : Cell
        The cell as the job got it.
    table : Table
        The job's objects, numbered as in the job.
    plan : Plan or None
        How this kernel planned the job, or None if it has attached to an earlier one.
    is_own : bool
        Whether the job ran in a process of this kernel.
    """

    held_variables: HeldVariables
    link: Link
    job: str
    cell: Cell
    table: Table
    plan: Plan | None
    is_own: bool

    def restore_groups(self) -> None:
        """Give the notebook the groups that the job got, if it has fetched them since or never had them."""
        if "resident" not in self.cell:
            return
        for given in self.cell["resident"]["groups"]:
            description = given["group"]
            base = list(self.table.objects[given["base_number"]])
            group = self.held_variables.groups.get(description["version"])
            if group is not None and group.description["index"] == description["index"]:
                group.base = base
                continue
            self.link.fetched.pop(description["version"], None)
            names = description["variables"].keys() & {*given["wanted"], *self.held_variables.fetched}
            for other in self.held_variables.groups.values():
                present = {name for name in self.held_variables.names_in(other) if other.is_stored(name)}
                if identity_of(other.description) == identity_of(description):
                    other.base = base  # a repeated cell has made an equal group, whose live objects stay
                    names -= present
                elif not present.isdisjoint(given["wanted"]):  # a model must come with its optimizer
                    names |= present & description["variables"].keys()
            self._hold(Group(description, base, self.link, holder=None, epoch=None), names)

    def record(self, ending: Ending, applied: Applied) -> list[str]:
        """Update the record after the returned results were `applied`. Return notes for the user."""
        if "resided" not in ending or "resident" not in self.cell:  # of an earlier release
            return self._cover([])
        request = self.cell["resident"]
        resided = ending["resided"]
        self.link.uses_gpu |= resided.get("uses_gpu", False)
        if self.is_own:
            self._note_process(request, resided)
        self._retire(resided["superseded"])

        new = [self._add_group(description, applied) for description in resided["groups"]]
        if self.is_own:
            self._note_results(request, ending, applied)
        self.held_variables.settle(self._returned_values(applied))
        return self._cover(new)

    def record_snapshot(self, superseded: list[str], applied: Applied) -> list[str]:
        """Update the record after the snapshot of a killed job was `applied`. Return notes for the user."""
        held_variables = self.held_variables
        for version in superseded:
            group = held_variables.groups[version]
            # The snapshot has assigned all stored variables of the group, unless the cell had deleted them.
            for name in held_variables.names_in(group):
                if group.is_stored(name) and not is_value_name(name):
                    del held_variables.shell.user_ns[name]
        self._retire(superseded)
        held_variables.settle(self._returned_values(applied))
        return self._cover([])

    def _retire(self, versions: list[str]) -> None:
        for version in versions:
            # A placeholder that still refers to it is of a variable that is gone.
            retired = self.held_variables.groups.pop(version)
            retired.base = []
            retired.holder = None

    def _note_process(self, request: Residency, resided: Resided) -> None:
        """Record that the job's process has the objects and groups that the job got."""
        link = self.link
        mirror = link.mirror
        if self.plan is not None:
            mirror.commit(self.plan.entries, self.job, was_warm=resided["was_warm"])
        else:
            mirror.commit({}, self.job, was_warm=resided["was_warm"] and request["after"] == mirror.last_job)
        for version in request["fetched"]:
            link.fetched.pop(version, None)
        link.awaits_job = False
        link.modules = self.cell["identity"]["modules"]
        link.holder = resided["holder"]
        link.workers.add(resided["holder"])
        for given in request["groups"]:
            group = self.held_variables.groups[given["group"]["version"]]
            group.gone.update(group.description["variables"].keys() & resided["gone"])
            group.link = link
            group.holder = link.holder
            group.epoch = mirror.epoch

    def _add_group(self, description: HeldGroup, applied: Applied) -> Group:
        base = [self.table.objects[number] for number in description["base"]]
        group = Group(description, base, self.link, holder=None, epoch=None)
        if self.is_own:
            group.holder = self.link.holder
            group.epoch = self.link.mirror.epoch
        for name, placeholder in self._hold(group, description["variables"]).items():
            if is_value_name(name):
                applied.others[VALUE] = placeholder
            else:
                applied.assigned.append(name)
        return group

    def _hold(self, group: Group, names: Iterable[str]) -> dict[str, Placeholder]:
        """Add a group, and put placeholders in place of these variables. Return the new ones."""
        held_variables = self.held_variables
        held_variables.groups[group.version] = group
        of_values = {claim.name: claim for claim in held_variables.claims() if is_value_name(claim.name)}
        placeholders = {}
        for name in names:
            held_variables.fetched.pop(name, None)
            if name in of_values:  # IPython has the placeholder, under names of its own
                of_values[name].group = group
                continue
            placeholders[name] = held_variables.placeholder(name, group)
            if not is_value_name(name):
                held_variables.shell.user_ns[name] = placeholders[name]
        return placeholders

    def _note_results(self, request: Residency, ending: Ending, applied: Applied) -> None:
        """Record that the job's process has the objects that the job has returned or changed."""
        mirror = self.link.mirror
        objects = self.table.objects
        sent = serials_of(request)
        new = result_serials(sent, len(objects), request["next_serial"], ending["resided"]["groups"])
        if self.plan is None:  # the notebook's objects were restored after that job was planned
            new |= sent
        groups = self.held_variables.groups.values()
        pinned = {id(obj) for group in groups for obj in group.base}
        mirror.record(self.table, ending["changed"], new, pinned)
        for group in groups:
            if group.epoch is mirror.epoch:
                mirror.mark_outdated(group.outdated())
        unapplied = set(applied.stale).difference(ending["lost"])
        mirror.forget(objects[number] for number in (*ending["replaced"], *unapplied))

    def _returned_values(self, applied: Applied) -> dict[Claim, Any]:
        """Return the values of earlier cells that were held, and that the job has now returned."""
        namespace = self.held_variables.shell.user_ns
        values = {name: namespace.pop(name) for name in applied.assigned if is_value_name(name)}
        return {claim: values[claim.name] for claim in self.held_variables.claims() if claim.name in values}

    def _cover(self, new: list[Group]) -> list[str]:
        """Hide the outdated objects, or fetch their groups if that is cheap or they cannot be hidden."""
        held_variables = self.held_variables
        notes: list[str] = []
        with contextlib.suppress(LakeshoreError):  # a plain cell that needs the group reports the error
            held_variables.fetch(
                held_variables.fetchable(group for group in new if group.loads_cheaply and group.outdated())
            )
        exposed = cover_outdated(held_variables)
        try:
            held_variables.fetch(held_variables.fetchable(exposed))
        except LakeshoreError as error:
            notes.append(str(error))
        if any(group.outdated() for group in exposed):
            notes.append(
                "a module, a thread or a callback in the notebook refers to an object that the cell has "
                "changed, and still sees its old state"
            )
        for group in new:
            notes += _size_notes(held_variables, group)
            notes += _unstored_notes(group)
        return notes


def _size_notes(held_variables: HeldVariables, group: Group) -> Iterator[str]:
    """Yield where the variables of a new group are, and how much they have added to the store."""
    names = held_variables.waiting_for(group)
    stored = size(group.description["size_bytes"])
    why = group.description.get("why_unloadable")
    if names and why is not None:
        yield Remark(f"only jobs can use {listed(names)}, which the notebook's kernel cannot load ({why})")
    elif names and group.link.is_local:
        yield Remark(f"stored {listed(names)} ({stored})")
    elif names:
        verb = "stays" if len(names) == 1 else "stay"
        yield Remark(
            f"{listed(names)} {verb} with the worker until a plain cell needs the data ({stored} stored)"
        )


def _unstored_notes(group: Group) -> Iterator[str]:
    """Yield what of a new group is not in the store."""
    by_reason: dict[str, list[str]] = {}
    for name, variable in group.description["variables"].items():
        why = variable["why_not_stored"]
        # Nobody uses a bar after its loop.
        if why is not None and why != PROGRESS_BAR and not is_value_name(name):
            by_reason.setdefault(why, []).append(name)
    for why, names in by_reason.items():
        problem = f"{listed(names)} could not be returned from the job: {why}"
        if group.holder is None:
            yield f"{problem}. If a later cell needs the value, run this cell again"
        else:
            yield Remark(f"{problem}. The next jobs can use the value for as long as the worker keeps it")
    if group.description["unkept"]:
        changed = listed(group.description["changed_names"]) or "an object"
        yield Remark(f"the changes to {changed} were not stored, so only the next jobs can use them")


class _Outdated:
    """Recognizes the outdated objects, and the arrays and tensors that share memory with them."""

    def __init__(self, held_variables: HeldVariables) -> None:
        objects = [obj for group in held_variables.groups.values() for obj in group.outdated()]
        self._ids = set(map(id, objects))
        self._memory = [(*arrays.bounds(obj), id(obj)) for obj in objects if arrays.has_views(obj)]
        self._storages = {storage_of(tensor): id(tensor) for tensor in tensors_among(objects)}
        self._storages.pop(None, None)

    def among(self, objects: list[Any]) -> set[int]:
        """Return the `id` of each outdated object that is one of `objects`, or that has memory of one."""
        found = self._ids.intersection(map(id, objects))
        objects = _with_memory(objects)
        for tensor in tensors_among(objects):
            if storage_of(tensor) in self._storages:
                found.add(self._storages[storage_of(tensor)])
            if tensor.grad_fn is not None:  # its graph may lead to any tensor
                found.update(self._storages.values())
        for low, high in _memory_of(objects) if self._memory else ():
            found.update(key for start, end, key in self._memory if start < high and low < end)
        return found


def _with_memory(objects: list[Any]) -> list[Any]:
    """Return the arrays and tensors among what may be millions of objects."""
    bases = registry.classes_with(Role.ARRAY) + registry.classes_with(Role.TENSOR)
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, bases)}
    return list(compress(objects, map(kinds.__contains__, map(type, objects))))


def _memory_of(objects: list[Any]) -> Iterator[tuple[int, int]]:
    """Yield the addresses of the arrays among objects, and of the memory that tensors are pickled from."""
    kinds = registry.classes_with(Role.ARRAY)
    yield from (arrays.bounds(obj) for obj in objects if issubclass(type(obj), kinds) and obj.size)
    for obj in tensors_among(objects):
        if arrays.is_tensor(obj):
            reader = Probe(Table({}), arrays.Anchors(), hasher=NoHash())
            reader.dump(obj.detach())
            yield from map(arrays.bounds, reader.arrays)


def cover_outdated(held_variables: HeldVariables) -> list[Group]:
    """Replace each variable that leads to an outdated object by a placeholder.

    Call this within `HeldVariables.revealed`. Return the groups that must be fetched at once, because
    a module, a thread or a callback can reach their objects without any variable.
    """
    owners = held_variables.owners()
    if not owners:
        return []
    outdated = _Outdated(held_variables)
    namespace = held_variables.shell.user_ns
    ends = {
        id(held_variables.shell),
        *map(id, held_variables.places()),
        *map(id, held_variables.placeholders()),
    }

    def reached_from(values: Iterable[Any]) -> set[int]:
        parts = list(parts_of(values, namespace, ends))
        needs = outdated.among(parts)
        if not needs:  # other values need not search them again
            ends.update(map(id, parts))
        return needs

    covers = {
        id(claim_of(each).value): each
        for each in held_variables.placeholders()
        if claim_of(each).group is None
    }
    new = []
    for name, value in _values(held_variables):
        needs = reached_from([value])
        if needs and id(value) not in covers:
            covers[id(value)] = held_variables.placeholder(name, value=value)
            new.append((value, covers[id(value)]))
        if id(value) in covers:
            claim_of(covers[id(value)]).needs = needs
    for group in held_variables.groups.values():
        group.needs = reached_from(group.base)

    modules = [sys.modules.get(name) for name in loaded_own_modules()]
    exposed = reached_from(namespace_of(module) for module in modules if module is not None)
    if not owners.keys() <= held_variables.checked:
        exposed |= outdated.among(_outside_variables(held_variables))
        held_variables.checked = set(owners)
    held_variables.replace(new)
    return held_variables.with_needed(owners[key] for key in exposed)


def _values(held_variables: HeldVariables) -> list[tuple[str, Any]]:
    """Return each distinct value of a variable or of a cell, with a name."""
    namespace = held_variables.shell.user_ns
    outputs = ((f"Out[{count}]", value) for count, value in namespace.get("_oh", {}).items())
    found: dict[int, tuple[str, Any]] = {}
    # IPython's own names for a value start with an underscore.
    for name, value in sorted([*namespace.items(), *outputs], key=lambda item: str(item[0]).startswith("_")):
        if type(value) not in _NOT_ENTERED and not issubclass(type(value), ModuleType):
            found.setdefault(id(value), (name, value))
    return list(found.values())


def _outside_variables(held_variables: HeldVariables) -> list[Any]:
    """Return all objects that modules and other threads can reach without the notebook's variables."""
    shell = held_variables.shell
    roots: list[Any] = [each for each in list(sys.modules.values()) if each is not shell.user_module]
    roots += [shell.events.callbacks, *_of_other_threads()]
    search = Search(
        code=gc.get_referents,
        skips=lambda kind: issubclass(kind, (Placeholder, Claim, Group, HeldVariables)),
        without=[shell, shell.displayhook, *held_variables.places()],
    )
    return list(search.through(roots))


def _of_other_threads() -> list[Any]:
    values: list[Any] = []
    for thread, innermost in sys._current_frames().items():
        if thread != threading.get_ident():
            for frame, _ in traceback.walk_stack(innermost):
                if frame.f_locals is not frame.f_globals:
                    values += frame.f_locals.values()
    return values
