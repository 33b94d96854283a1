"""One job's use of the live objects: find its inputs among them, and leave its results there."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, Final, NamedTuple

from lakeshore.base import panics
from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import Outcome, assigned_variables, pack_outcome, variables_in
from lakeshore.cells.parcel import UPDATED_SETS, Parcel, Unpacked, unpack
from lakeshore.cells.pickling.changes import Changes, Watch
from lakeshore.cells.pickling.structures import Structures
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resident.group_parcels import Opener, apply_group, read_parcel, table_of
from lakeshore.cells.resident.live_groups import Footprint, LiveGroup, layout_of
from lakeshore.cells.resident.live_objects import LiveObjects, Returned
from lakeshore.cells.resident.mirror import result_serials
from lakeshore.cells.resident.new_groups import GroupMaker, code_of
from lakeshore.cells.resident.request import (
    GivenGroup,
    Residency,
    StoredDelta,
    from_runs,
    is_value_name,
    serials_of,
    value_name,
)
from lakeshore.cells.resident.split_results import Piece, Pieces, ResultSplit, divide
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.trained.left_behind import left_behind_note
from lakeshore.cells.updates import take_over, target_of
from lakeshore.errors import TransportError, VariableGone
from lakeshore.functions.nested import sharing_globals
from lakeshore.operations.stored import Ending, Resided
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import HeldCode, HeldGroup, gone_message
from lakeshore.wire.parcel_records import UPDATES, VALUE, Kind
from lakeshore.worker.children import gpu_use

_VALUE_FRACTION: Final = 32
"""A cell's last value that is smaller than the limit divided by this number returns as a copy."""


class _Spare:
    """Holds a variable that the cell does not read, so that assigning or deleting it frees its memory."""

    def __init__(self, value: object) -> None:
        self.value = value


@dataclass(slots=True)
class _JobGroup:
    """A held group that the job has.

    Attributes
    ----------
    gone : list of str
        The variables of the group that existed only in another process.
    must_store : bool
        Whether the group counts as changed, since there is no way to show that it is not.
    """

    given: GivenGroup
    live: LiveGroup
    gone: list[str] = field(default_factory=list)
    must_store: bool = False

    @property
    def group(self) -> HeldGroup:
        return self.given["group"]

    @property
    def wanted(self) -> list[str]:
        """The variables that the cell gets."""
        return [name for name in self.given["wanted"] if name not in self.gone]

    @property
    def outdated(self) -> list[int]:
        """The indexes of the objects of the base whose copies in the notebook are outdated."""
        return self.group["outdated"] + self.group["unkept"]


class Preview(NamedTuple):
    """The changes of a cell that is still running.

    Attributes
    ----------
    superseded, gone : list of str
        The versions of the job's groups, whose variables count as assigned, and those that are omitted.
    """

    ending: Ending
    parcel: Parcel
    superseded: list[str]
    gone: list[str]


class JobVariables:
    """Loads the inputs of a job, and packs its results. Call the methods in the order of their definition.

    Attributes
    ----------
    table : Table
        The job's objects.
    notes : list of str
        Sentences for the status line.
    """

    def __init__(
        self, kept: LiveObjects, request: Residency, table: Table, job: str, open_content: Opener
    ) -> None:
        self.notes: list[str] = []
        self._kept = kept
        self._request = request
        self.table = table
        self._job = job
        self._open = open_content
        self._is_warm = False
        self._groups: list[_JobGroup] = []
        self._spares: dict[str, LiveGroup] = {}
        self._before: dict[str, Any] = {}
        self._watch: Watch  # from `begin` on

    def live_inputs(self) -> list[Unpacked] | None:
        """Fill the table from the live objects, and return the job's values, or None if they are not live."""
        kept = self._kept
        kept.follow(self._request, self.table)
        self._is_warm = kept.last_job is not None
        delta = self._request["delta"]
        if delta is None or not self._is_warm:
            return None
        values = self._apply(delta)
        if values is None:
            self._is_warm = False
            kept.forget_objects()
        return values

    def _apply(self, delta: StoredDelta) -> list[Unpacked] | None:
        objects = self._kept.objects
        known = from_runs(delta["known"])
        if not all(serial in objects for serial in known):
            return None
        live = table_of([objects[serial] for serial in known], self.table)
        parcel = Parcel.read(delta["records"], list(map(bytearray, delta["parts"])))
        if delta["index"] is not None:
            parcel = read_parcel(delta["index"], self._open)
        values = []
        for unpacked in defining(unpack(parcel, live), self.table.namespace):
            if unpacked.name != UPDATES:
                values.append(unpacked)
                continue
            self._kept.last_job = None  # until the kernel has learned of these updates
            if unpacked.error is not None or not _update_all(unpacked.value):
                return None
        for number in from_runs(delta["numbers"]):
            self.table.add(live.objects[number])
        self.table.bulks = [range(first, first + count) for first, count in self._request["bulks"]]
        return values

    def take_groups(self) -> None:
        """Get the job's held groups, from this process or else from the store.

        Raises
        ------
        VariableGone
            If the cell needs something that existed only in another process.
        """
        for given in self._request["groups"]:
            self._groups.append(self._take_group(given))

    def skip_groups(self, gone: Collection[str]) -> None:
        """Do without the job's held groups, because a snapshot has their variables, except those `gone`."""
        for given in self._request["groups"]:
            group = given["group"]
            base = list(self.table.objects[given["base_number"]])
            live = LiveGroup(group, base, {}, table_of(base, self.table), layout=b"")
            self._kept.groups[group["version"]] = live
            missing = [name for name in group["variables"] if name in gone]
            self._groups.append(_JobGroup(given, live, missing, must_store=True))

    def _take_group(self, given: GivenGroup) -> _JobGroup:
        group = given["group"]
        base = list(self.table.objects[given["base_number"]])
        stored = {name for name, each in group["variables"].items() if each["why_not_stored"] is None}
        groups = self._kept.groups
        live = groups.get(group["version"])
        is_live = live is not None and live.has_base(base) and stored <= live.values.keys()
        present = live.values.keys() if live is not None and is_live else stored
        gone = [name for name in group["variables"] if name not in present]
        needed = [name for name in gone if name in given["required"]]
        if needed or (group["unkept"] and not is_live):
            raise VariableGone(gone_message(group, needed))
        if live is None or not is_live:
            groups.pop(group["version"], None)
            live = None  # free its memory before the new copy needs that
            if group["lost"]:
                self.notes.append(gone_message(group, []))
            live = self._load(given, base, stored)
            groups[group["version"]] = live
        reads_unstored = any(name in live.values and name not in live.stored for name in given["wanted"])
        return _JobGroup(
            given, live, gone, must_store=reads_unstored or bool(group["lost"] or group["unkept"])
        )

    def _load(self, given: GivenGroup, base: list[Any], stored: set[str]) -> LiveGroup:
        group = given["group"]
        parcel = read_parcel(group["index"], self._open)
        layout = layout_of(parcel)
        table = table_of(base, self.table)
        loaded: dict[str, Any] = {}
        applied = apply_group(group, parcel, table, loaded)
        problems = [f"`{name}` ({why})" for name, why in applied.missing.items() if name in stored]
        if problems or applied.stale:
            what = ", ".join(problems) or "its changes to the notebook's objects"
            raise TransportError(
                f"the results of cell {group['cell']} could not be loaded on the worker: {what}. Run that "
                "cell again."
            )
        values = {name: value for name, value in loaded.items() if name in stored}
        return LiveGroup(group, base, values, table, layout)

    def begin(self) -> None:
        """Record the state before the cell, and give the cell its held variables."""
        table = self.table
        namespace = table.namespace
        self._before = variables_in(namespace)
        outdated = [n for taken in self._groups for n in self._numbers(taken, taken.outdated)]
        self._watch = Watch(table, outdated=outdated)
        self._kept.last_job = None  # until the kernel has the cell's results
        # Nothing else may refer to these values, so that the cell can free them.
        for taken in self._groups:
            del self._kept.groups[taken.group["version"]]
            for name in taken.wanted:
                if name in taken.live.values:  # otherwise a snapshot has it
                    namespace[name] = taken.live.values.pop(name)
        for live in [*self._kept.groups.values(), *(taken.live for taken in self._groups)]:
            for name in live.values.keys() & self._request["overwritten"]:
                namespace[name] = _Spare(live.values.pop(name))
                self._spares[name] = live

    def _numbers(self, taken: _JobGroup, indexes: list[int]) -> list[int]:
        """Return the numbers in the job's table of some objects of a group's base."""
        return self.table.numbers_of(taken.live.base[index] for index in indexes)

    def note_replaced(self, numbers: list[int]) -> None:
        """Record which inputs a restored snapshot has replaced with changed copies."""
        self._watch.note_replaced(numbers)

    def preview(self, table: Table, more: Mapping[str, Any]) -> Preview:
        """Pack the cell's changes so far, and `more` values, with a fork of the job's table."""
        failure = gpu_use.failure()
        if failure is not None:
            raise Obstacle(failure)
        watch = self._watch.fork(table)
        changes = watch.changes()
        if self._groups:
            changes = self._resend(watch, self._groups)
        assigned = assigned_variables(table, self._before, changes)
        values = {name: value for name, value in assigned.items() if type(value) is not _Spare}
        gone = []
        for taken in self._groups:
            gone += taken.gone
            for name, value in self._unread(taken).items():
                if name in taken.live.stored:
                    values[name] = value
                else:
                    gone.append(name)
        ending, parcel = packed_preview(table, self._before, {**values, **more}, changes)
        return Preview(ending, parcel, [taken.group["version"] for taken in self._groups], gone)

    def _unread(self, taken: _JobGroup) -> dict[str, Any]:
        """Return the variables of a group that the cell has neither got nor assigned."""
        namespace = self.table.namespace
        unread = {name: value for name, value in taken.live.values.items() if name not in namespace}
        for name, live in self._spares.items():
            if live is taken.live and type(namespace.get(name)) is _Spare:
                unread[name] = namespace[name].value
        return unread

    def has_assigned(self) -> bool:
        """Return whether the cell has assigned or deleted a variable."""
        now = variables_in(self.table.namespace)
        held = {name: taken.live for taken in self._groups for name in taken.wanted}
        for name in {*now, *self._before, *held, *self._spares}:
            value = now.get(name, MISSING)
            is_input = name in self._before and self._before[name] is value
            is_held = name in held and held[name].had(name, value)
            if not (is_input or is_held or type(value) is _Spare):
                return True
        return False

    def discard(self, others: dict[str, Any]) -> tuple[Ending, Parcel]:
        """In place of `finish`, return a result that leaves the notebook's variables as they are."""
        outcome = Outcome({}, Changes([], [], []), others)
        return pack_outcome(self.table, variables_in(self.table.namespace), outcome)

    def finish(self, others: dict[str, Any], count: int, holder: str, split: Split) -> tuple[Ending, Parcel]:
        """Return the summary and the parcel of what returns to the notebook.

        Parameters
        ----------
        others : dict
            The values that are not variables.
        count, holder
            The number of the cell, and the worker that runs it.
        split : Split
            Collects the content of the new groups.
        """
        self._put_back_spares()
        deleted = self._put_back_wanted()
        changes = self._watch.changes()
        pieces = self._pieces(changes, others)
        changed: list[_JobGroup] = []
        altered = self._altered(changes, pieces)
        while altered:
            changed = [taken for taken in self._groups if taken in changed or taken in altered]
            changes = self._dissolve(changed)
            pieces = self._pieces(changes, others)
            # A changed group may have got an object of another one.
            altered = [taken for taken in self._groups if taken not in changed and _overlaps(taken, pieces)]

        results = self._divide(pieces, split)
        code = _code_by_name(results.returned)
        rebuilt = [self.table.numbers[id(piece.target)] for piece in results.returned if _is_rebuilt(piece)]
        ending, parcel = self._pack_returned(results, changes, others)
        ending["deleted"] += deleted
        maker = GroupMaker(self.table, self._job, count, [(each.group, each.live) for each in changed], split)
        made = [maker.make(group) for group in results.groups]
        groups = [group for group, _ in made]
        _describe(ending, groups, self.table)
        ending["notes"] += [left_behind_note(label, "job") for label in sorted(maker.left_behind)]
        ending["resided"] = Resided(
            holder=holder,
            was_warm=self._is_warm,
            groups=groups,
            superseded=[taken.group["version"] for taken in changed],
            gone=[name for taken in self._groups for name in taken.gone],
            code=code,
            rebuilt=rebuilt,
            uses_gpu=gpu_use.is_used_here(),
        )
        unchanged = [(taken.group, taken.live) for taken in self._groups if taken not in changed]
        self._settle([*unchanged, *made], groups, changes.replaced, results.returned)
        return ending, parcel

    def _put_back_spares(self) -> None:
        """Return the variables that the cell has neither assigned nor deleted to their groups."""
        namespace = self.table.namespace
        for name, live in self._spares.items():
            if type(namespace.get(name)) is not _Spare:
                live.drop(name)
                continue
            live.values[name] = namespace.pop(name).value
            if name in self._before:
                namespace[name] = self._before[name]

    def _put_back_wanted(self) -> list[str]:
        """Return the variables that the cell got to their groups. Return those that it has deleted."""
        namespace = self.table.namespace
        deleted = []
        for taken in self._groups:
            for name in taken.wanted:
                if name in namespace:
                    taken.live.values[name] = namespace.pop(name)
                else:
                    deleted.append(name)
                    taken.must_store = True
        return deleted

    def _pieces(self, changes: Changes, others: Mapping[str, Any]) -> Pieces:
        table = self.table
        pieces = Pieces(table)
        pieces.add_variables(assigned_variables(table, self._before, changes))
        pieces.add_changes(changes.updates, [table.objects[n] for n in changes.lost], self._request["keep"])
        if VALUE in others:  # it is held if it is large, as the model is after `model.eval()`
            least_bytes = self._request["large_bytes"] // _VALUE_FRACTION
            pieces.add_if_large(value_name(self._job), others[VALUE], least_bytes)
        return pieces

    def _altered(self, changes: Changes, pieces: Pieces) -> list[_JobGroup]:
        """Return the groups that have changed, or that share an object with something else."""
        same = [taken for taken in self._groups if not self._has_changed(taken, changes, pieces)]
        joined = [one for one, other in permutations(same, 2) if one.live.has_objects_of(other.live)]
        return [taken for taken in self._groups if taken not in same or taken in joined]

    def _has_changed(self, taken: _JobGroup, changes: Changes, pieces: Pieces) -> bool:
        live = taken.live
        replaced = {id(self.table.objects[n]) for n in changes.replaced}
        if taken.must_store or not replaced.isdisjoint(map(id, live.base)):
            return True
        # The cell cannot have changed what only the other variables of the group refer to.
        return not live.is_unchanged(taken.wanted, self.table) or _overlaps(taken, pieces)

    def _divide(self, pieces: Pieces, split: Split) -> ResultSplit:
        namespace = self.table.namespace
        inputs = {
            name: value for name, value in self._before.items() if namespace.get(name, MISSING) is value
        }
        large_bytes = self._request["large_bytes"]
        may_hold = pieces.weight_bytes * _VALUE_FRACTION >= large_bytes
        if may_hold and not split.is_possible():  # a control plane of an earlier release
            large_bytes = sys.maxsize
        return divide(pieces, self.table, inputs, large_bytes, self._request["keep"])

    def _dissolve(self, changed: list[_JobGroup]) -> Changes:
        """Make the variables and updates of these groups results of the cell. Return all changes."""
        namespace = self.table.namespace
        for taken in changed:
            for name, value in taken.live.values.items():
                namespace.setdefault(name, value)
        return self._resend(self._watch, changed)

    def _resend(self, watch: Watch, groups: list[_JobGroup]) -> Changes:
        """Return the cell's changes together with the updates of these groups."""
        outdated = []
        rebuilt = set()
        for taken in groups:
            outdated += self._numbers(taken, taken.outdated)
            rebuilt.update(self._numbers(taken, taken.group["rebuilt"]))
        return watch.resend(outdated, rebuilt)

    def _pack_returned(
        self, results: ResultSplit, changes: Changes, others: dict[str, Any]
    ) -> tuple[Ending, Parcel]:
        held = [piece for group in results.groups for piece in group]
        values = {piece.name: piece.value for piece in results.returned if piece.name is not None}
        values.pop(value_name(self._job), None)
        if any(piece.name == value_name(self._job) for piece in held):
            others = {name: value for name, value in others.items() if name != VALUE}
        updates = results.returned_updates(changes.updates)
        lost = [self.table.numbers[id(piece.value)] for piece in held if _is_lost(piece)]
        outcome = Outcome(
            values, Changes(updates, changes.replaced, lost), others, results.returned_probes(values)
        )
        for piece in results.returned:
            piece.release()
        return pack_outcome(self.table, self._before, outcome)

    def _settle(
        self,
        groups: list[tuple[HeldGroup, LiveGroup]],
        new: list[HeldGroup],
        replaced: Collection[int],
        returned: list[Piece],
    ) -> None:
        """Keep the job's objects for the next one."""
        kept = self._kept
        request = self._request
        objects = self.table.objects
        serials = serials_of(request)
        serials |= result_serials(serials, len(objects), request["next_serial"], new)
        for number, serial in serials.items():
            if objects[number] is MISSING or number in replaced:
                kept.objects.pop(serial, None)
            else:
                kept.objects[serial] = objects[number]
        kept.groups.update((group["version"], live) for group, live in groups)
        values = {piece.name: piece.value for piece in returned if piece.name is not None}
        kept.returned = Returned(values, serials)
        kept.last_job = self._job


def packed_preview(
    table: Table, before: Mapping[str, Any], values: Mapping[str, Any], changes: Changes
) -> tuple[Ending, Parcel]:
    """Pack the values and the changes of a cell that is still running, with a fork of its table."""
    # Only now, since the changes are found by comparing the usual pickles.
    table.refine = Structures(table).refine
    table.ordinary = set()
    sets = tuple(each for each in map(target_of, changes.updates) if type(each) is set)
    with sharing_globals():
        packed = pack_outcome(table, before, Outcome({**values, UPDATED_SETS: sets}, changes, {}))
    table.refine = None  # a cycle would keep the variables alive
    return packed


def _describe(ending: Ending, groups: list[HeldGroup], table: Table) -> None:
    """List the variables that groups have or update, where readers that know nothing of groups look."""
    outdated = [table.objects[group["base"][index]] for group in groups for index in group["outdated"]]
    updated = descriptions(variables_in(table.namespace), (), outdated)
    ending["descriptions"] |= {name: text for name, text in updated.items() if name not in ending["refused"]}
    for group in groups:
        for name, variable in group["variables"].items():
            if is_value_name(name):
                continue
            if variable["why_not_stored"] is None:
                ending["descriptions"][name] = variable["description"]
            else:
                ending["refused"][name] = variable["why_not_stored"]


def _code_by_name(returned: list[Piece]) -> dict[str, HeldCode]:
    """Return `Resided.code`."""
    footprints: dict[str, list[Footprint]] = {}
    for piece in returned:
        footprints.setdefault(piece.name or UPDATES, []).append(piece.footprint)
    return {name: code_of(each) for name, each in footprints.items()}


def _overlaps(taken: _JobGroup, pieces: Pieces) -> bool:
    return any(taken.live.overlaps(piece.footprint) for piece in pieces.all)


def _is_rebuilt(piece: Piece) -> bool:
    return piece.is_update and piece.value[0] is take_over


def _is_lost(piece: Piece) -> bool:
    return piece.name is None and not piece.is_update


def defining(values: Iterator[Unpacked], namespace: dict[str, Any]) -> Iterator[Unpacked]:
    """Define each variable as soon as it is loaded, since loading the next one may run code that reads it."""
    for unpacked in values:
        if unpacked.error is None and Kind.VARIABLE.includes(unpacked.name):
            namespace[unpacked.name] = unpacked.value
        yield unpacked


def _update_all(updates: list[Any]) -> bool:
    """Apply updates. Return whether all have succeeded."""
    try:
        for update, *arguments in updates:
            update(*arguments)
    except panics.or_errors():  # it runs the `__setstate__` of the user's classes
        return False
    return True
