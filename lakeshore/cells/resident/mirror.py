"""The kernel's record of the objects of which a worker's process has live copies.

Each such object has a *serial* number, which the process knows too, and a digest of its shallow state as of
the last job. Before the next job, the kernel compares the states again, and sends what differs.

The record keeps no object alive, so it finds objects by their `id`, which a new object may reuse. That does
no harm. An object is only updated in place if it is known to be the same one, and is otherwise sent anew.
"""

from __future__ import annotations

import contextlib
import enum
import marshal
import warnings
import weakref
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import xxhash

from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.graphs import reached_from
from lakeshore.cells import arrays
from lakeshore.cells.bulks.columns import exact_values, is_scalar
from lakeshore.cells.bulks.reading import LEAST_ITEMS, ROOTS, WITHOUT_REFERENCES
from lakeshore.cells.bulks.transfer import FOR_MARSHAL
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.pickling.changes import NoHash, fast_hash, in_update_order
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.reductions import NEW_OBJECT, state_of
from lakeshore.cells.pickling.states import (
    NAMESPACES,
    PLAIN_CONTAINERS,
    Differ,
    State,
    can_change,
    content_of,
    names_of,
)
from lakeshore.cells.pickling.table import LONG_TEXT, MISSING, Table
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.updates import Update
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import UPDATES

MOST_OBJECTS: Final = 50_000
"""Of a job with more objects, only the bases of groups are mirrored, because loading the rest is faster."""
_RESERVED: Final = 1 << 32
_MOST_LEVELS: Final = 2
_TEXTS: Final = (str, bytes)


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


class Shape(NamedTuple):
    """An object's shallow state, in terms of serials.

    Attributes
    ----------
    digest : bytes or None
        None if the object cannot be pickled.
    form : object
        What an update of the object cannot change by itself. See `State.form`.
    layout : object
        What no update can change, such as the memory that an array is a view of.
    parts : frozenset of int
        The serials of the objects that it refers to directly.
    has_own_code : bool
        Whether it refers to one of the user's modules.
    """

    digest: bytes | None
    form: object = None
    layout: object = None
    parts: frozenset[int] = frozenset()
    has_own_code: bool = False


_NO_CLASS: Final = Shape(b"")


class Shapes:
    """Reads the shapes of objects that have serials."""

    def __init__(self, like: Table, objects: Mapping[int, Any]) -> None:
        table = Table(like.namespace, shares_files=like.shares_files)
        table.guessed_modules = like.guessed_modules
        # Serials are sparse, and nothing is added to this table, so a dict can stand for the list.
        table.objects = {0: like.namespace, **objects}  # type: ignore[assignment]
        table.numbers.update((id(obj), serial) for serial, obj in objects.items())
        self.differ = Differ(table, portable=True)
        self._anchor_ids = set(map(id, self.differ.anchors))
        self._reducer = Probe(table, self.differ.anchors)
        self._of_classes: dict[type, Shape] = {}

    def renumber(self, obj: object, serial: int) -> None:
        """Give an object another serial."""
        table = self.differ.table
        table.objects[serial] = obj
        table.numbers[id(obj)] = serial
        self._of_classes.clear()

    def of(self, obj: Any, summary: tuple[Any, ...] | None = None) -> Shape:
        """Return the shape of an object, given its entry in `Table.summaries` if that is current."""
        try:
            summary = summary or self._summary(obj)
            if summary is not None:
                shape = self._read(list(summary))
                return shape._replace(form=shape.digest)
            return self._of_simple(obj) or self._of_any(obj)
        except panics.or_errors():  # a user's object may raise anything when pickled
            return Shape(None)

    def _of_any(self, obj: Any) -> Shape:
        shape = self._read(self._content(obj))
        form = self.differ.form(obj) if can_change(obj) else None
        has_own_code = shape.has_own_code or issubclass(type(obj), ModuleType)
        return Shape(shape.digest, form, self._layout(obj), shape.parts, has_own_code)

    def _of_simple(self, obj: Any) -> Shape | None:
        """Return the shape of an array, a short list or dict, or a plain instance, mostly without a probe."""
        kind: Any = type(obj)
        if kind is list or kind is dict:
            return self._with_items(_NO_CLASS, obj) if len(obj) < LEAST_ITEMS else None
        if arrays.is_array(obj):
            return self._of_anchor(obj)
        if self._reducer.is_slotted(obj):
            names = self.differ.table.slotted[kind]
            return self._of_instance(obj, {name: getattr(obj, name) for name in names if hasattr(obj, name)})
        is_plain = kind.__new__ is object.__new__ and kind.__reduce__ is object.__reduce__
        if not is_plain or not kind.__dictoffset__ or REDUCERS.for_class(kind):
            return None
        reduced = self._reducer.reduction(obj)
        state = state_of(reduced)
        if not state or reduced[0] is not NEW_OBJECT or reduced[1] != (kind,) or any(reduced[3:]):
            return None
        return self._of_instance(obj, state)

    def _of_instance(self, obj: object, state: dict[str, Any]) -> Shape:
        kind = type(obj)
        if kind not in self._of_classes:
            self._of_classes[kind] = self._read(kind)._replace(form=self.differ.form(obj))
        return self._with_items(self._of_classes[kind], [state])

    def _of_anchor(self, array: Any) -> Shape | None:
        if array.dtype.kind not in "biuf" or array.dtype.metadata or id(array) not in self._anchor_ids:
            return None
        digest = xxhash.xxh3_128(arrays.raw(array))
        digest.update(repr((array.shape, array.flags.fnc)).encode())
        return Shape(digest.digest(), self.differ.form(array), layout=array.flags.writeable)

    def _with_items(self, of_class: Shape, container: Any) -> Shape:
        parts = set(of_class.parts)
        others: list[Any] = []
        items = self._as_atoms(container, parts, others, _MOST_LEVELS)
        rest = self._read(others) if others else _NO_CLASS
        data = marshal.dumps((of_class.digest, items, rest.digest), WITHOUT_REFERENCES)
        has_own_code = of_class.has_own_code or rest.has_own_code
        return Shape(xxhash.xxh3_128_digest(data), of_class.form, None, rest.parts | parts, has_own_code)

    def _as_atoms(self, container: Any, parts: set[int], others: list[Any], n_levels: int) -> Any:
        """Describe a container for `marshal`. Add the serials in it to `parts`, and the rest to `others`."""
        numbers = self.differ.table.numbers
        items = [*container, *container.values()] if type(container) is dict else list(container)
        for index, item in enumerate(items):
            kind = type(item)
            if kind in ATOMS and (kind not in _TEXTS or len(item) < LONG_TEXT):
                continue
            if serial := numbers.get(id(item)):
                parts.add(serial)
                items[index] = [serial]
            elif serial is None and n_levels and kind in FOR_MARSHAL and len(item) < LEAST_ITEMS:
                items[index] = self._as_atoms(item, parts, others, n_levels - 1)
            elif kind is weakref.ref and (serial := numbers.get(id(item()))):
                parts.add(serial)
                items[index] = "weak", serial
            elif issubclass(kind, enum.Enum) and names_installed_module(kind.__module__):
                items[index] = kind.__module__, kind.__qualname__, item.name or repr(item.value)
            elif is_scalar(kind) and (exact := exact_values(kind, [item])):
                items[index] = kind.__name__, exact
            else:
                others.append(item)
                items[index] = ...
        return type(container).__name__, items

    def _read(self, value: object) -> Shape:
        reader = Probe(self.differ.table, self.differ.anchors, hasher=fast_hash())
        reader.dump(value)
        return Shape(reader.digest, parts=frozenset(reader.numbered - {0}), has_own_code=bool(reader.modules))

    def _summary(self, obj: Any) -> tuple[Any, ...] | None:
        """Return the summary of a bulk without parts, or None for any other object."""
        if type(obj) not in ROOTS or len(obj) < LEAST_ITEMS:
            return None
        bulk = Probe(self.differ.table, self.differ.anchors, hasher=NoHash()).read_bulk(obj)
        if bulk is None or bulk.parts:
            return None
        return bulk.summary

    def _content(self, obj: Any) -> Any:
        if can_change(obj):
            return content_of(obj)
        if type(obj) is tuple:
            return list(obj)
        # A long text has a serial, so it must be copied in order to be read.
        return bytearray(obj.encode("utf-8", "surrogatepass") if type(obj) is str else obj)

    def _layout(self, obj: Any) -> object:
        differ = self.differ
        if arrays.has_views(obj):
            anchor = differ.anchors.around(obj)
            if anchor is None or anchor is obj:
                return obj.flags.writeable
            offset = arrays.address_of(obj) - arrays.address_of(anchor)
            return obj.flags.writeable, differ.table.numbers[id(anchor)], offset, obj.strides
        if issubclass(type(obj), type):  # its update neither deletes attributes nor sets special ones
            attributes = names_of(obj)
            special = {name: value for name, value in attributes.items() if name.startswith("__")}
            return tuple(attributes), self._read(special).digest
        return None

    def is_new_view(self, obj: Any, earlier: Shape) -> bool:
        """Return whether an object is a view of another array than in an earlier shape."""
        anchor = self.differ.anchors.around(obj) if arrays.has_views(obj) else None
        return anchor is not None and anchor is not obj and self._layout(obj) != earlier.layout

    def is_built_from_parts(self, obj: object) -> bool:
        """Return whether the constructor of an object, other than an array or tensor, gets mutable parts."""
        differ = self.differ
        reduced = differ.reduction(obj)
        if isinstance(reduced, str):
            return False
        reader = Probe(differ.table, differ.anchors, hasher=NoHash())
        reader.dump(reduced.arguments)
        return any(not issubclass(type(differ.table.objects[n]), type) for n in reader.numbered)
