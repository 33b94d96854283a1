"""One job's use of a residence: find its inputs among the live objects, and leave its results there."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import Outcome, assigned_variables, pack_outcome, variables_in
from lakeshore.cells.parcel import Parcel, Unpacked, unpack
from lakeshore.cells.pickling.changes import Changes, Watch
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resident.footprints import Footprint
from lakeshore.cells.resident.group_parcels import Opener, apply_group, read_parcel, table_of
from lakeshore.cells.resident.live_groups import LiveGroup, layout_of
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
from lakeshore.cells.trained.left_behind import left_behind_note
from lakeshore.cells.updates import take_over
from lakeshore.errors import TransportError, VariableGone
from lakeshore.operations.stored import Ending, Resided
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import HeldCode, HeldGroup, gone_message
from lakeshore.wire.parcel_records import UPDATES, VALUE, Kind

_VALUE_FRACTION: Final = 32
"""A cell's last value that is smaller than the limit divided by this number returns as a copy."""


class _Spare:
    """Holds a variable that the cell does not read, so that assigning or deleting it frees its memory."""

    def __init__(self, value: object) -> None:
        self.value = value


@dataclass(slots=True)
class _Guest:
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
        self, residence: LiveObjects, request: Residency, table: Table, job: str, open_content: Opener
    ) -> None:
        self.notes: list[str] = []
        self._residence = residence
        self._request = request
        self.table = table
        self._job = job
        self._open = open_content
        self._is_warm = False
        self._guests: list[_Guest] = []
        self._spares: dict[str, LiveGroup] = {}
        self._before: dict[str, Any] = {}
        self._watch: Watch | None = None

    def live_inputs(self) -> list[Unpacked] | None:
        """Fill the table from the live objects, and return the job's values, or None if they are not live."""
        residence = self._residence
        residence.follow(self._request, self.table)
        self._is_warm = residence.last_job is not None
        delta = self._request["delta"]
        if delta is None or not self._is_warm:
            return None
        values = self._apply(delta)
        if values is None:
            self._is_warm = False
            residence.forget_objects()
        return values

    def _apply(self, delta: StoredDelta) -> list[Unpacked] | None:
        objects = self._residence.objects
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
            self._residence.last_job = None  # until the kernel has learned of these updates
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
            self._guests.append(self._guest(given))

    def skip_groups(self, gone: Collection[str]) -> None:
        """Do without the job's held groups, because a snapshot has their variables, except those `gone`."""
        for given in self._request["groups"]:
            group = given["group"]
            base = list(self.table.objects[given["base_number"]])
            live = LiveGroup(group, base, {}, table_of(base, self.table), layout=b"")
            self._residence.groups[group["version"]] = live
            missing = [name for name in group["variables"] if name in gone]
            self._guests.append(_Guest(given, live, missing, must_store=True))

    def _guest(self, given: GivenGroup) -> _Guest:
        group = given["group"]
        base = list(self.table.objects[given["base_number"]])
        stored = {name for name, each in group["variables"].items() if each["why_not_stored"] is None}
        groups = self._residence.groups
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
        return _Guest(given, live, gone, must_store=reads_unstored or bool(group["lost"] or group["unkept"]))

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
        outdated = [n for guest in self._guests for n in self._numbers(guest, guest.outdated)]
        self._watch = Watch(table, outdated=outdated)
        self._residence.last_job = None  # until the kernel has the cell's results
        # Nothing else may refer to these values, so that the cell can free them.
        for guest in self._guests:
            del self._residence.groups[guest.group["version"]]
            for name in guest.wanted:
                if name in guest.live.values:  # otherwise a snapshot has it
                    namespace[name] = guest.live.values.pop(name)
        for live in [*self._residence.groups.values(), *(guest.live for guest in self._guests)]:
            for name in live.values.keys() & self._request["overwritten"]:
                namespace[name] = _Spare(live.values.pop(name))
                self._spares[name] = live

    def _numbers(self, guest: _Guest, indexes: list[int]) -> list[int]:
        """Return the numbers in the job's table of some objects of a group's base."""
        numbers = self.table.numbers
        keys = [id(guest.live.base[index]) for index in indexes]
        return [numbers[key] for key in keys if key in numbers]

    def note_replaced(self, numbers: list[int]) -> None:
        """Record which inputs a restored snapshot has replaced with changed copies."""
        assert self._watch is not None
        self._watch.note_replaced(numbers)

    def preview(self, table: Table, more: Mapping[str, Any]) -> Preview:
        """Pack the cell's changes so far, and `more` values, with a fork of the job's table."""
        assert self._watch is not None
        watch = self._watch.fork(table)
        changes = watch.changes()
        if self._guests:
            changes = self._resend(watch, self._guests)
        assigned = assigned_variables(table, self._before, changes)
        values = {name: value for name, value in assigned.items() if type(value) is not _Spare}
        gone = []
        for guest in self._guests:
            gone += guest.gone
            for name, value in self._unread(guest).items():
                if name in guest.live.stored:
                    values[name] = value
                else:
                    gone.append(name)
        ending, parcel = pack_outcome(table, self._before, Outcome({**values, **more}, changes, {}))
        return Preview(ending, parcel, [guest.group["version"] for guest in self._guests], gone)

    def _unread(self, guest: _Guest) -> dict[str, Any]:
        """Return the variables of a group that the cell has neither got nor assigned."""
        namespace = self.table.namespace
        unread = {name: value for name, value in guest.live.values.items() if name not in namespace}
        for name, live in self._spares.items():
            if live is guest.live and type(namespace.get(name)) is _Spare:
                unread[name] = namespace[name].value
        return unread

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
        assert self._watch is not None
        self._put_back_spares()
        deleted = self._put_back_wanted()
        changes = self._watch.changes()
        pieces = self._pieces(changes, others)
        changed = [guest for guest in self._guests if self._has_changed(guest, changes, pieces)]
        if changed:
            changes = self._dissolve(changed)
            pieces = self._pieces(changes, others)

        division = self._divide(pieces, split)
        code = _code_by_name(division.returned)
        rebuilt = [self.table.numbers[id(piece.target)] for piece in division.returned if _is_rebuilt(piece)]
        ending, parcel = self._pack_returned(division, changes, others)
        ending["deleted"] += deleted
        maker = GroupMaker(self.table, self._job, count, [(each.group, each.live) for each in changed], split)
        made = [maker.make(group) for group in division.groups]
        groups = [group for group, _ in made]
        _describe(ending, groups, self.table)
        ending["notes"] += [left_behind_note(label, "job") for label in sorted(maker.left_behind)]
        ending["resided"] = Resided(
            holder=holder,
            was_warm=self._is_warm,
            groups=groups,
            superseded=[guest.group["version"] for guest in changed],
            gone=[name for guest in self._guests for name in guest.gone],
            code=code,
            rebuilt=rebuilt,
        )
        unchanged = [(guest.group, guest.live) for guest in self._guests if guest not in changed]
        self._settle([*unchanged, *made], groups, changes.replaced, division.returned)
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
        for guest in self._guests:
            for name in guest.wanted:
                if name in namespace:
                    guest.live.values[name] = namespace.pop(name)
                else:
                    deleted.append(name)
                    guest.must_store = True
        return deleted

    def _pieces(self, changes: Changes, others: Mapping[str, Any]) -> Pieces:
        table = self.table
        pieces = Pieces(table)
        pieces.add_variables(assigned_variables(table, self._before, changes))
        pieces.add_changes(changes.updates, [table.objects[n] for n in changes.lost])
        if VALUE in others:  # it is held if it is large, as the model is after `model.eval()`
            least_bytes = self._request["large_bytes"] // _VALUE_FRACTION
            pieces.add_if_large(value_name(self._job), others[VALUE], least_bytes)
        return pieces

    def _has_changed(self, guest: _Guest, changes: Changes, pieces: Pieces) -> bool:
        live = guest.live
        replaced = {id(self.table.objects[n]) for n in changes.replaced}
        if guest.must_store or not replaced.isdisjoint(map(id, live.base)):
            return True
        if any(live.overlaps(piece.footprint) for piece in pieces.all):
            return True
        # The cell cannot have changed what only the other variables of the group refer to.
        return not live.is_unchanged(guest.wanted, self.table)

    def _divide(self, pieces: Pieces, split: Split) -> ResultSplit:
        namespace = self.table.namespace
        inputs = {
            name: value for name, value in self._before.items() if namespace.get(name, MISSING) is value
        }
        large_bytes = self._request["large_bytes"]
        may_hold = sum(piece.size_bytes for piece in pieces.all) * _VALUE_FRACTION >= large_bytes
        if may_hold and not split.is_possible():  # a control plane of an earlier release
            large_bytes = sys.maxsize
        return divide(pieces, self.table, inputs, large_bytes, self._request["keep"])

    def _dissolve(self, changed: list[_Guest]) -> Changes:
        """Make the variables and updates of these groups results of the cell. Return all changes."""
        assert self._watch is not None
        namespace = self.table.namespace
        for guest in changed:
            for name, value in guest.live.values.items():
                namespace.setdefault(name, value)
        return self._resend(self._watch, changed)

    def _resend(self, watch: Watch, guests: list[_Guest]) -> Changes:
        """Return the cell's changes together with the updates of these groups."""
        outdated = []
        rebuilt = set()
        for guest in guests:
            outdated += self._numbers(guest, guest.outdated)
            rebuilt.update(self._numbers(guest, guest.group["rebuilt"]))
        return watch.resend(outdated, rebuilt)

    def _pack_returned(
        self, division: ResultSplit, changes: Changes, others: dict[str, Any]
    ) -> tuple[Ending, Parcel]:
        held = [piece for group in division.groups for piece in group]
        for piece in division.returned:
            piece.footprint = Footprint()  # it may have large temporary objects
        values = {piece.name: piece.value for piece in division.returned if piece.name is not None}
        values.pop(value_name(self._job), None)
        if any(piece.name == value_name(self._job) for piece in held):
            others = {name: value for name, value in others.items() if name != VALUE}
        updates = [piece.value for piece in division.returned if piece.is_update]
        lost = [self.table.numbers[id(piece.value)] for piece in held if _is_lost(piece)]
        outcome = Outcome(values, Changes(updates, changes.replaced, lost), others)
        return pack_outcome(self.table, self._before, outcome)

    def _settle(
        self,
        groups: list[tuple[HeldGroup, LiveGroup]],
        new: list[HeldGroup],
        replaced: Collection[int],
        returned: list[Piece],
    ) -> None:
        """Keep the job's objects for the next one."""
        residence = self._residence
        request = self._request
        objects = self.table.objects
        serials = serials_of(request)
        serials |= result_serials(serials, len(objects), request["next_serial"], new)
        for number, serial in serials.items():
            if objects[number] is MISSING or number in replaced:
                residence.objects.pop(serial, None)
            else:
                residence.objects[serial] = objects[number]
        residence.groups.update((group["version"], live) for group, live in groups)
        values = {piece.name: piece.value for piece in returned if piece.name is not None}
        residence.returned = Returned(values, serials)
        residence.last_job = self._job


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
    except Exception:  # noqa: BLE001 - it runs the `__setstate__` of the user's classes
        return False
    return True
