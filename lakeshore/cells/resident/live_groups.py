"""A held group in a worker's process, and the check of whether a cell has changed it."""

from __future__ import annotations

import bisect
import contextlib
import functools
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from lakeshore.analysis.modules import is_own
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import arrays
from lakeshore.cells.bulks import slices
from lakeshore.cells.bulks.columns import ids_of
from lakeshore.cells.bulks.reading import Bulk, Slice
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.pickling.changes import NoHash, fast_hash, try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.states import Differ, State, content_of
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import notebook_code, parts_of
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.updates import Update
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import UPDATES

Storage = tuple[str, int]
"""The device and the address of a tensor's memory."""


class _Fingerprint(NamedTuple):
    """The content of a value, and which of its group's objects and storages it has."""

    digest: bytes
    ids: frozenset[int]
    storages: frozenset[Storage | None]


class _Rereader(Probe):
    """Reads the containers in their `known` slices again, and notes what is `shared` in each."""

    def __init__(
        self,
        table: Table,
        anchors: arrays.Anchors,
        known: Mapping[int, list[Slice]],
        shared: dict[int, list[int]],
    ) -> None:
        super().__init__(table, anchors, hasher=fast_hash())
        self._slices = known
        self._shared = shared

    def _read_slices(self, container: Any) -> Bulk | None:
        key = id(container)
        if key not in self._slices:
            return None
        self._shared[key] = []
        bulk = slices.reread(container, self._slices[key], self._shared[key])
        if bulk is None:
            raise ValueError("the container has changed")
        return bulk


class Packed(NamedTuple):
    """The parcel of a group, the table that has its base and its objects, and what it lacks."""

    parcel: Parcel
    table: Table
    refused: dict[str, str]
    left_behind: list[str]


def pack_group(
    base: list[Any],
    values: Mapping[str, Any],
    updates: list[Update],
    like: Table,
    sliced: slices.Known | None = None,
) -> Packed:
    """Pickle the stored variables and the updates of a group."""
    table = table_of(base, like).for_one_pass(sliced)
    packer = Packer(table, hasher=NoHash, is_result=True)
    if updates:
        packer.add(UPDATES, updates)
    for name, value in values.items():
        packer.add(name, value)
    bulks = (bulk for probe in packer.probes.values() for bulk in probe.bulks.values())
    if any(bulk.slices and bulk.is_shared for bulk in bulks):
        # It is pickled object by object, so each must be known.
        return pack_group(base, values, updates, like)
    return Packed(packer.pack(first=(UPDATES,)), table, packer.refused, packer.left_behind)


def layout_of(parcel: Parcel) -> bytes:
    """Return a digest of a parcel without its buffers. It determines the order of the parcel's objects."""
    hasher = fast_hash()
    for _, (data, *_) in parcel.by_record():
        hasher.update(data)
    return hasher.digest()


class LiveGroup:
    """The variables of a held group as they were at the end of the last job.

    It refers to nothing but the variables and the base, so that a cell can free any part of a variable.

    Parameters
    ----------
    table : Table
        The table with which the group's parcel was packed or loaded.

    Attributes
    ----------
    stored : set of str
        The variables that are in the store.
    layout : bytes
        The `layout_of` the stored parcel.
    has_own_code : bool
        Whether the group refers to one of the user's modules.
    """

    def __init__(
        self, group: HeldGroup, base: list[Any], values: dict[str, Any], table: Table, layout: bytes
    ) -> None:
        self.values = values
        self.stored = {name for name in values if group["variables"][name]["why_not_stored"] is None}
        self.base = base
        self.layout = layout
        self.has_unstored_changes = bool(group["unkept"] or group["lost"])
        self.has_own_code = bool(group["code"]["own_modules"])
        self._outdated = [base[index] for index in group["outdated"]]
        self._rebuilt = {id(base[index]) for index in group["rebuilt"]}
        self._value_ids = {name: id(value) for name, value in values.items()}

        first = 1 + len(base)
        objects = [table.objects[n] for n in table.without_parts() if n >= first]
        self._slices = {
            key: slices.without_data(bulk) for key, (_, bulk) in (table.sliced or {}).items() if bulk
        }
        self._shared: dict[int, list[int]] = {}
        self._storages = set(filter(None, map(storage_of, tensors_among(objects))))
        self._memory = sorted(arrays.bounds(obj) for obj in objects if arrays.has_views(obj))
        self._ids = frozenset(ids_of(table.objects[first:]))
        of_base = table_of(base, table).for_one_pass()
        anchors = of_base.anchors()
        self._fingerprints = {name: self._fingerprint(values[name], of_base, anchors) for name in self.stored}
        self._of_outdated = self._fingerprint(list(map(content_of, self._outdated)), of_base, anchors)
        # The other objects of the table were temporary, so their ids will be reused.
        known = filter(None, [*self._fingerprints.values(), self._of_outdated])
        self._ids = frozenset[int]().union(*(fingerprint.ids for fingerprint in known))
        self._slices = {key: known for key, known in self._slices.items() if key in self._ids}

    def drop(self, name: str) -> None:
        """Free a variable that the notebook no longer has."""
        self.values.pop(name, None)
        self._value_ids.pop(name, None)
        self.stored.discard(name)

    def hand_over(self, like: Table) -> list[Any]:
        """Remove what is stored, which the kernel has fetched. Return the objects of the parcel, if known.

        Pickling them again yields their order. Keeping a list would prevent cells from freeing them.
        """
        values = {name: self.values[name] for name in self.stored}
        differ = Differ(table_of(self.base, like))
        updates = []
        for obj in self._outdated:
            now = State(b"", differ.form(obj))
            before = State(b"", object()) if id(obj) in self._rebuilt else now
            updates.append(differ.update(obj, before, now))
        packed = pack_group(self.base, values, list(filter(None, updates)), like)
        for name in values:
            self.drop(name)
        self._outdated = []
        if layout_of(packed.parcel) != self.layout:
            return []
        objects = packed.table.objects[1 + len(self.base) :]
        self.base = [*self.base, *objects]
        return objects

    def has_base(self, base: list[Any]) -> bool:
        """Return whether the group refers to exactly these objects."""
        return list(map(id, base)) == list(map(id, self.base))

    def had(self, name: str, value: object) -> bool:
        """Return whether a variable still seems to have the same object."""
        return self._value_ids.get(name) == id(value)

    def is_unchanged(self, names: Iterable[str], like: Table) -> bool:
        """Return whether the outdated objects, and these stored variables, are as they were."""
        self._shared = {}
        table = table_of(self.base, like).for_one_pass()
        anchors = table.anchors()
        for name in names:
            before = self._fingerprints.get(name)
            if before is None or before != self._fingerprint(self.values[name], table, anchors):
                return False
        # The digest of a slice does not show that an object was replaced by an equal one from elsewhere.
        shared = self._shared_ids()
        is_repeated = len(shared) < sum(map(len, self._shared.values()))
        if is_repeated or not self._ids.isdisjoint(shared) or not like.numbers.keys().isdisjoint(shared):
            return False
        if not self._outdated:
            return True
        now = self._fingerprint(list(map(content_of, self._outdated)), table, anchors)
        return now is not None and now == self._of_outdated

    def _shared_ids(self) -> set[int]:
        """Return the objects in slices for which `is_unchanged` has found a further reference."""
        return set[int]().union(*self._shared.values())

    def has_objects_of(self, other: LiveGroup) -> bool:
        """Return whether a slice has got an object of another group. Call `is_unchanged` of both first."""
        shared = self._shared_ids()
        return not (other._ids.isdisjoint(shared) and other._shared_ids().isdisjoint(shared))

    def overlaps(self, footprint: Footprint) -> bool:
        """Return whether a value outside has one of the group's objects or views, after `is_unchanged`."""
        if not footprint.objects.keys().isdisjoint(self._shared_ids()):
            return True
        if not self._ids.isdisjoint(footprint.objects) or not self._storages.isdisjoint(footprint.storages):
            return True
        return bool(self._memory) and any(map(self._has_memory_of, footprint.arrays))

    def _has_memory_of(self, array: Any) -> bool:
        low, high = arrays.bounds(array)
        starting_before = self._memory[: bisect.bisect_left(self._memory, (high,))]
        return any(end > low for _, end in reversed(starting_before))

    def _fingerprint(self, value: object, table: Table, anchors: arrays.Anchors) -> _Fingerprint | None:
        reader = _Rereader(table, anchors, self._slices, self._shared)
        if not try_to_read(reader, value):
            return None
        ids = self._ids.intersection(reader.seen)
        tensors = tensors_among(reader.seen[key][1] for key in ids)
        return _Fingerprint(reader.digest, ids, frozenset(map(storage_of, tensors)))


@dataclass
class Footprint:
    """Everything that a value refers to, at any depth.

    Attributes
    ----------
    objects : dict
        The objects whose identity matters, by `id`.
    arrays : list
        The arrays among them, and the memory of tensors.
    codes, own_modules, used, numbered
        As in `Probe`.
    """

    objects: dict[int, Any] = field(default_factory=dict)
    arrays: list[Any] = field(default_factory=list)
    codes: set[CodeType] = field(default_factory=set)
    own_modules: set[str] = field(default_factory=set)
    used: set[str] = field(default_factory=set)
    numbered: set[int] = field(default_factory=set)

    @functools.cached_property
    def storages(self) -> set[Storage]:
        """The storages of its tensors."""
        return set(filter(None, map(storage_of, self.tensors())))

    def tensors(self) -> list[Any]:
        """Return the tensors among the objects."""
        return tensors_among(self.objects.values())


def tensors_among(objects: Iterable[Any]) -> list[Any]:
    """Return the objects that are tensors whose memory lakeshore knows."""
    if not arrays.TENSORS.active():
        return []
    candidates = list(objects)  # there may be millions
    kinds = set(filter(arrays.TENSORS.for_class, set(map(type, candidates))))
    if not kinds:
        return []
    return [obj for obj in candidates if type(obj) in kinds]


def storage_of(tensor: Any) -> Storage | None:
    """Return a tensor's storage, or None if it has no single block of memory."""
    with contextlib.suppress(RuntimeError):  # such as a sparse tensor
        address = tensor.untyped_storage().data_ptr()
        if address:
            return str(tensor.device), address
    return None


class Surveyor:
    """Finds the footprints of the values of one namespace."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._table = Table(namespace).for_one_pass()
        self._is_named: dict[type, bool] = {}

    def footprint(self, value: object) -> Footprint:
        """Return what a pickle of a value has or, if there can be none, what the value refers to."""
        reader = Probe(self._table, arrays.Anchors(), hasher=NoHash())
        if try_to_read(reader, value):
            return self.of_probe(reader)
        return self.references([value])

    def of_probe(self, reader: Probe) -> Footprint:
        """Return the footprint of what a probe has read, without the objects of its table."""
        objects = {
            key: obj
            for key, (index, obj) in reader.seen.items()
            if index and (key in reader.by_value or not self._is_pickled_by_name(obj))
        }
        for bulk in reader.bulks.values():
            objects.update(zip(bulk.ids, bulk.parts, strict=True))
        return Footprint(objects, reader.arrays, reader.codes, reader.modules, reader.used, reader.numbered)

    def boundary(self, value: object, table: Table) -> Footprint:
        """Return what a pickle of a value has, up to the objects of `table`."""
        reader = Probe(table, table.anchors(), hasher=NoHash())
        try_to_read(reader, value)  # packing reports a failure
        return self.of_probe(reader)

    def references(self, values: Iterable[object], ends: Container[int] = ()) -> Footprint:
        """Return what values refer to, as far as the garbage collector knows, up to the ids in `ends`."""
        namespace = self._table.namespace
        found = Footprint()
        for obj in parts_of(values, namespace, ends):
            kind = type(obj)
            found.codes.update(notebook_code(obj, namespace))
            if id(obj) in ends:
                found.objects[id(obj)] = obj
            elif issubclass(kind, ModuleType):
                if is_own(obj):
                    found.own_modules.add(obj.__name__)
                    found.objects[id(obj)] = obj
            elif issubclass(kind, (type, FunctionType)):
                if getattr(obj, "__module__", None) == "__main__":
                    found.objects[id(obj)] = obj
            elif not self._table.is_constant(kind) and not self._is_pickled_by_name(obj):
                found.objects[id(obj)] = obj
        found.arrays = list(filter(arrays.has_views, found.objects.values()))
        return found

    def _is_pickled_by_name(self, obj: Any) -> bool:
        """Return whether each process has its own counterpart of an object, as of a tensor's dtype."""
        kind = type(obj)
        if kind not in self._is_named:
            self._is_named[kind] = issubclass(kind, (type, FunctionType, ModuleType)) or _reduces_to_name(obj)
        return self._is_named[kind]


def _reduces_to_name(obj: Any) -> bool:
    kind = type(obj)
    # Such objects are implemented in C and have no state. Reducing any other object may copy much data.
    module = str(getattr(kind, "__module__", ""))
    is_of_tensors = Role.TENSOR in registry.facts_of(module).classes
    if kind.__dictoffset__ or not (is_of_tensors or module == "builtins"):
        return False
    try:
        return "__reduce__" in vars(kind) and isinstance(obj.__reduce__(), str)
    except Exception:  # noqa: BLE001 - it cannot be pickled
        return False
