"""The kernel's record of the objects of which a worker's process has live copies.

Each such object has a *serial* number, which the process knows too, and a digest of its shallow state as of
the last job. Before the next job, the kernel compares the states again, and sends what differs.

The record keeps no object alive, so it finds objects by their `id`, which a new object may reuse. That does
no harm. An object is only updated in place if it is known to be the same one, and is otherwise sent anew.
"""

from __future__ import annotations

import contextlib
import warnings
import weakref
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.base.graphs import reached_from
from lakeshore.cells import arrays
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.pickling.changes import in_update_order
from lakeshore.cells.pickling.hashers import NoHash
from lakeshore.cells.pickling.states import NAMESPACES, PLAIN_CONTAINERS, State, can_change
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.resident.shapes import Shape, Shapes
from lakeshore.cells.updates import Update
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import UPDATES

MOST_OBJECTS: Final = 50_000
"""Of a job with more objects, only the bases of groups are mirrored, because loading the rest is faster."""
_RESERVED: Final = 1 << 32


@dataclass(slots=True)
class _Entry:
    """One mirrored object.

    Attributes
    ----------
    reference : weakref.ref or None
        None if the object's type has no weak references.
    is_outdated : bool
        Whether the process's copy has changes that a held group has not yet brought to the kernel.
    """

    serial: int
    kind: type
    reference: weakref.ref[Any] | None
    shape: Shape
    is_outdated: bool = False


class Delta(NamedTuple):
    """What turns the live objects of a process into the inputs of a job.

    Attributes
    ----------
    known : list of int
        The serials of the objects with which the parcel's table starts.
    parcel : Parcel
        The updates of those objects, and the job's variables.
    numbers : list of int
        For each object of the job's table after the namespace, its number in the parcel's table.
    """

    known: list[int]
    parcel: Parcel
    numbers: list[int]


@dataclass(slots=True)
class Plan:
    """How the next job uses a mirror.

    Attributes
    ----------
    after : str or None
        The job that the process must have run last, or None if it must not use any live object.
    serials : dict
        The serial of each mirrored object of the job, by its number in the job's table.
    next_serial : int
        The first of the serials that are reserved for `result_serials`.
    delta : Delta or None
        None if the process has none of the job's objects.
    """

    after: str | None
    serials: dict[int, int]
    next_serial: int
    delta: Delta | None = None
    entries: dict[Hashable, _Entry] = field(default_factory=dict)


class ObjectMirror:
    """The objects that the kernel shares with the process that runs its cells on one queue.

    Attributes
    ----------
    last_job : str or None
        The last job whose results the kernel has applied.
    epoch : object
        Replaced whenever the process has started again from the store.
    """

    def __init__(self) -> None:
        self.last_job: str | None = None
        self.epoch = object()
        self._entries: dict[Hashable, _Entry] = {}
        self._next_serial = 1  # 0 is the namespace

    def reset(self) -> None:
        """Forget all objects."""
        self.last_job = None
        self.epoch = object()
        self._entries.clear()

    def has(self, obj: object) -> bool:
        """Return whether the process has a copy of an object."""
        return self._entry(obj) is not None

    def serials(self) -> list[int]:
        """Return the serials that the process must keep, in ascending order."""
        return sorted(entry.serial for entry in self._entries.values())

    def forget_own_code(self) -> None:
        """Forget the objects that refer to the user's modules, which the process will import again."""
        self._entries = {key: entry for key, entry in self._entries.items() if not entry.shape.has_own_code}

    def sweep(self, roots: Iterable[object]) -> None:
        """Forget the objects that neither are one of `roots` nor were parts of them in their last job."""
        parts = {entry.serial: entry.shape.parts for entry in self._entries.values()}
        alive = reached_from(
            (entry.serial for entry in map(self._entry, roots) if entry is not None), parts.get
        )
        self._entries = {key: entry for key, entry in self._entries.items() if entry.serial in alive}

    def plan(
        self, table: Table, values: Mapping[str, Any], pinned: Collection[int], ahead: Collection[int]
    ) -> Plan:
        """Plan a job that gets `values`, whose objects are in `table`.

        Parameters
        ----------
        pinned : collection of int
            The `id` of each object that a held group keeps alive.
        ahead : collection of int
            The `id` of each outdated object whose live copy has the changes of the job's groups.
        """
        is_crowded = len(table.objects) > MOST_OBJECTS
        numbers: Iterable[int] = range(1, len(table.objects))
        if is_crowded:
            numbers = sorted({table.numbers[key] for key in pinned if key in table.numbers} - {0})
        with warnings.catch_warnings(action="ignore"):
            comparison = _Comparison(self, table, numbers, pinned, ahead)
            if comparison.has_detached_view():  # the job gets the changes from the store instead
                comparison = _Comparison(self, table, numbers, pinned, ahead=())
            comparison.compare(has_unmirrored_parts=is_crowded)
            plan = Plan(self.last_job, comparison.serials, self.allocate(_RESERVED))
            plan.entries = comparison.entries()
            if comparison.known:
                plan.delta = _delta(table, values, comparison)
                if plan.delta is None:
                    plan.after = None
        return plan

    def commit(self, entries: Mapping[Hashable, _Entry], job: str, *, was_warm: bool) -> None:
        """Record the `Plan.entries` of a job, which `was_warm` if its process had the earlier objects."""
        if not was_warm:
            self.reset()
        self._entries.update(entries)
        self.last_job = job

    def allocate(self, count: int) -> int:
        """Reserve serials, and return the first."""
        first = self._next_serial
        self._next_serial += count
        return first

    def record(
        self, table: Table, changed: Iterable[int], new: Mapping[int, int], pinned: Collection[int]
    ) -> None:
        """Record objects that have just got their state from the process.

        `changed` has the numbers in `table` of the updated objects, and `new` the serials of the others.
        """
        serials = {n: serial for n, serial in new.items() if table.objects[n] is not MISSING}
        todo = [*serials, *changed]
        if not todo:
            return
        mirrored = map(table.numbers.__getitem__, table.numbers.keys() & self._entries.keys())
        for n in sorted({*table.without_parts(), *mirrored}):
            entry = None if n in new else self._entry(table.objects[n])
            if entry is not None:
                serials[n] = entry.serial
        reader = Shapes(table, {serial: table.objects[n] for n, serial in serials.items()})
        with warnings.catch_warnings(action="ignore"):
            shapes = {n: reader.of(table.objects[n]) for n in todo if n in serials}
        of_tensors: set[int] = set()
        for n, shape in shapes.items():
            if arrays.is_tensor(table.objects[n]):
                of_tensors |= shape.parts
        for n, shape in shapes.items():
            obj = table.objects[n]
            # The array in which a tensor's memory has arrived is no part of the tensor's next pickle.
            if serials[n] in of_tensors and _is_bytes(obj) and id(obj) not in pinned:
                self._entries[arrays.bounds(obj)] = _Entry(serials[n], type(obj), None, shape)
            else:
                self._entries[_key_of(obj)] = _new_entry(serials[n], obj, shape)

    def mark_outdated(self, objects: Iterable[object]) -> None:
        """Record that the live copies of objects have changes which the kernel lacks."""
        for entry in map(self._entry, objects):
            if entry is not None:
                entry.is_outdated = True

    def forget(self, objects: Iterable[object]) -> None:
        """Forget objects whose live copies differ from them in an unknown way."""
        for obj in objects:
            if self._entry(obj) is not None:
                del self._entries[_key_of(obj)]

    def _entry(self, obj: object) -> _Entry | None:
        entry = self._entries.get(_key_of(obj))
        if entry is None or entry.kind is not type(obj):
            return None
        if entry.reference is not None and entry.reference() is not obj:
            return None
        return entry


class _Comparison:
    """Compares the objects of one job with a mirror, which it does not change.

    Attributes
    ----------
    serials : dict
        The serial of each object, by its number in the job's table.
    known : dict
        The entries of the objects whose live copies will be used, by number.
    updates : dict
        The updates that those copies need, by number.
    """

    def __init__(
        self,
        mirror: ObjectMirror,
        table: Table,
        numbers: Iterable[int],
        pinned: Collection[int],
        ahead: Collection[int],
    ) -> None:
        self._mirror = mirror
        self._objects = {n: table.objects[n] for n in numbers}
        self._pinned = pinned
        self._summaries = table.summaries
        self.serials: dict[int, int] = {}
        self.known: dict[int, _Entry] = {}
        self.updates: dict[int, Update] = {}
        for n, obj in self._objects.items():
            entry = mirror._entry(obj)
            if entry is None or (entry.is_outdated and id(obj) not in ahead):
                self.serials[n] = mirror.allocate(1)
            else:
                self.serials[n] = entry.serial
                self.known[n] = entry
        self._shapes = Shapes(table, {self.serials[n]: obj for n, obj in self._objects.items()})
        self._now: dict[int, Shape] = {}

    def has_detached_view(self) -> bool:
        """Return whether an outdated array is a view of memory that its live copy does not share.

        That happens if one job changes ``X[:n]`` without getting ``X``, and the next job gets ``X``.
        """
        outdated = ((self._objects[n], entry) for n, entry in self.known.items() if entry.is_outdated)
        return any(self._shapes.is_new_view(obj, entry.shape) for obj, entry in outdated)

    def compare(self, *, has_unmirrored_parts: bool) -> None:
        """Find the updates, and the objects that must be sent anew."""
        for n, obj in self._objects.items():
            entry = self.known.get(n)
            # No plain cell can have changed an outdated object, since it would have fetched its group first.
            if entry is not None and entry.is_outdated:
                self._now[n] = entry.shape
            else:
                self._now[n] = self._shapes.of(obj, self._summaries.get(n))
        holders: dict[int, list[int]] = defaultdict(list)
        number_of = {serial: n for n, serial in self.serials.items()}
        for n, shape in self._now.items():
            for part in shape.parts & number_of.keys():
                holders[number_of[part]].append(n)

        todo = [n for n in self.known if has_unmirrored_parts or self._has_changed(n)]
        self._reconcile(todo, holders)
        self._reconcile(self._copying_holders(holders), holders, is_forced=True)

    def _has_changed(self, n: int) -> bool:
        now = self._now[n]
        return now.digest is None or now != self.known[n].shape

    def _reconcile(
        self, todo: list[int], holders: Mapping[int, list[int]], *, is_forced: bool = False
    ) -> None:
        """Update objects or else replace them, which in turn changes their holders."""
        while todo:
            # A holder is read once for all of its replaced parts, since a list may have thousands.
            affected: set[int] = set()
            for n in todo:
                if n not in self.known or self.known[n].is_outdated:
                    continue
                update = self._update(n, is_forced=is_forced)
                if update is not None:
                    self.updates[n] = update
                    continue
                del self.known[n]
                self.updates.pop(n, None)
                self.serials[n] = self._mirror.allocate(1)
                self._shapes.renumber(self._objects[n], self.serials[n])
                affected.update(holders.get(n, ()))
            todo = sorted(affected)
            for holder in todo:
                self._now[holder] = self._shapes.of(self._objects[holder])

    def _update(self, n: int, *, is_forced: bool) -> Update | None:
        obj = self._objects[n]
        entry = self.known[n]
        now = self._now[n]
        is_same_object = entry.reference is not None or id(obj) in self._pinned
        if not (is_same_object and can_change(obj)) or now.digest is None or now.layout != entry.shape.layout:
            return None
        form = entry.shape.form
        if is_forced and self._may_copy_parts(obj) and self._shapes.is_built_from_parts(obj):
            form = object()  # it must be constructed anew
        return self._shapes.differ.update(obj, State(entry.shape.digest, form), State(now.digest, now.form))

    def _copying_holders(self, holders: Mapping[int, list[int]]) -> list[int]:
        """Return the holders of updated objects whose live copies may have only copies of those objects."""
        found = reached_from(self.updates, holders.get)
        return [n for n in found - self.updates.keys() if self._may_copy_parts(self._objects[n])]

    @staticmethod
    def _may_copy_parts(obj: object) -> bool:
        kind = type(obj)
        is_plain = kind in (*PLAIN_CONTAINERS, tuple, FunctionType, CellType) or issubclass(kind, NAMESPACES)
        if is_plain or arrays.has_views(obj) or arrays.is_tensor(obj):
            return False
        is_default = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
        return not is_default or hasattr(kind, "__setstate__")

    def entries(self) -> dict[Hashable, _Entry]:
        """Return the entries that the job's objects have once the process has them."""
        entries = {}
        for n, obj in self._objects.items():
            entry = _new_entry(self.serials[n], obj, self._now[n])
            entry.is_outdated = n in self.known and self.known[n].is_outdated
            entries[_key_of(obj)] = entry
        return entries


def result_serials(
    serials: Collection[int], n_objects: int, first: int, groups: list[HeldGroup]
) -> dict[int, int]:
    """Return the serials of the objects that a job adds to a mirror, by their numbers in its table.

    Parameters
    ----------
    serials : collection of int
        The numbers that already have serials.
    groups : list
        The groups that the job has made.
    """
    numbers: Iterable[int] = range(1, n_objects)
    if n_objects > MOST_OBJECTS:
        numbers = {n for group in groups for n in group["base"]}
    return {n: first + n for n in numbers if n not in serials}


def _delta(table: Table, values: Mapping[str, Any], comparison: _Comparison) -> Delta | None:
    """Return the delta for a job, or None if it would not give the process exactly the job's objects."""
    live = table_of([table.objects[n] for n in comparison.known], table)
    packer = Packer(live, hasher=NoHash)
    order = in_update_order({n: table.objects[n] for n in comparison.updates})
    if order:
        packer.add(UPDATES, [comparison.updates[n] for n in order])
    for name, value in values.items():
        packer.add(name, value)
    packer.add_links(is_result=False)
    parcel = packer.pack(first=(UPDATES,), anchors=table.anchors())
    numbers = [live.numbers.get(id(obj), 0) for obj in table.objects[1:]]
    if packer.refused or 0 in numbers:
        return None
    return Delta([entry.serial for entry in comparison.known.values()], parcel, numbers)


def _is_memory(obj: Any) -> bool:
    """Return whether an object is an array that stands for memory. Each job has a new one for that memory."""
    return _is_bytes(obj) and type(obj.base) is arrays.Span


def _is_bytes(obj: Any) -> bool:
    return arrays.is_array(obj) and obj.ndim == 1 and obj.dtype == "u1"


def _key_of(obj: Any) -> Hashable:
    return arrays.bounds(obj) if _is_memory(obj) else id(obj)


def _new_entry(serial: int, obj: object, shape: Shape) -> _Entry:
    reference = None
    if not _is_memory(obj):
        with contextlib.suppress(TypeError):  # such as a list
            reference = weakref.ref(obj)
    return _Entry(serial, type(obj), reference, shape)
