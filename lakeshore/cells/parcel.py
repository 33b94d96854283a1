"""A parcel: named values that are pickled separately, so that one failure does not affect the others.

Packing and unpacking add the objects of each value to a `Table` in the same order. Later values, and later
parcels in either direction, refer to those objects by number. Large buffers are stored out of band.
"""

from __future__ import annotations

import array
import contextlib
import functools
import io
import math
import pickle
import pickletools
import sys
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore import wire
from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.search import DEFINITIONS
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import first_line, size
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.bulks.columns import ids_of
from lakeshore.cells.bulks.reading import Bulk, Slice
from lakeshore.cells.bulks.transfer import Loaded
from lakeshore.cells.clients import credentials, kinds, search
from lakeshore.cells.opened import writers, written
from lakeshore.cells.pickling import passes, set_order
from lakeshore.cells.pickling.changes import LEAST_REUSED, NoHash, PartsProbe
from lakeshore.cells.pickling.deferred import size_of_part
from lakeshore.cells.pickling.input_digests import InputProbe
from lakeshore.cells.pickling.links import CURRENT_LINKS, LINKING, CurrentLinks, NewLinks
from lakeshore.cells.pickling.picklers import Hasher, Probe, TooLarge, VariablePickler
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import LONG_TEXT, MISSING, Table
from lakeshore.cells.resume import live
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.functions import capture, columns, markers
from lakeshore.functions.finalizers import disarm
from lakeshore.functions.pickler import Culprit, Unpickler
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.wire.codecs import Buffer
from lakeshore.wire.parcel_records import Kind, Record, StoredRecords, label_of, records_from_stored
from lakeshore.wire.pieces import Segmented

UPDATED_SETS: Final = Kind.CELL.name_for("sets")
"""In a snapshot, the sets that get their order after they have been updated in place."""
PROGRESS_BAR: Final = "a progress bar belongs to the process that draws it"
"""Why a tqdm bar is not sent."""


@dataclass(slots=True)
class Parcel:
    """A list of records, and their bytes as consecutive buffers.

    In a parcel that was read from a plane, a large buffer is a `wire.Stored` until `opened` loads it.

    Attributes
    ----------
    renumbered : dict
        For the index of each record that was packed with another table, the new number for each old one.
    """

    records: list[Record] = field(default_factory=list)
    parts: list[Any] = field(default_factory=list)
    renumbered: dict[int, dict[int, int]] = field(default_factory=dict)

    @property
    def size(self) -> int:
        """The total size in bytes."""
        return sum(record.size_bytes for record in self.records)

    def by_record(self) -> Iterator[tuple[Record, list[Any]]]:
        """Yield each record with its pickle and its buffers."""
        parts = iter(self.parts)
        for record in self.records:
            yield record, [next(parts) for _ in record.sizes]

    def only(self, is_wanted: Callable[[Record], object]) -> Parcel:
        """Return a parcel of the wanted records. A record with slots can only be omitted from the end."""
        parcel = Parcel()
        for record, own in self.by_record():
            if is_wanted(record):
                parcel.records.append(record)
                parcel.parts += own
        return parcel

    def packable(self) -> list[Buffer]:
        """Return the parts as wire values, so that each large part is stored as content."""
        return [Buffer(memoryview(part)) for part in self.parts]

    @classmethod
    def read(cls, records: StoredRecords, parts: list[Any]) -> Parcel:
        """Rebuild a parcel from its stored records and the result of `packable`."""
        parcel = cls(records_from_stored(records), parts)
        expected = sum(len(record.sizes) for record in parcel.records)
        if expected != len(parts):
            raise pickle.UnpicklingError(
                f"the pickled variables are damaged: expected {expected} blocks of data, got {len(parts)}"
            )
        return parcel

    def labels(self) -> list[str]:
        """Return, for each part, what a progress bar calls it."""
        labels = []
        for record in self.records:
            is_internal = Kind.CELL.includes(record.name) or Kind.HELD.includes(record.name)
            label = "the cell's variables" if is_internal else label_of(record.name)
            labels += [label] * len(record.sizes)
        return labels

    def opened(self, plane: Plane) -> Parcel:
        """Return the parcel with its content read; a long transfer shows a progress bar."""
        parts = []
        for label, part in zip(self.labels(), self.parts, strict=True):
            if type(part) is wire.Stored:
                part = wire.unpack(wire.pack(part), functools.partial(_read, plane, label))
            parts.append(part)
        return Parcel(self.records, parts)

    def mapped(self, open_content: Callable[[str], memoryview]) -> Parcel:
        """Return the parcel with its content opened by a job."""
        parts = [
            wire.unpack(wire.pack(part), open_content) if type(part) is wire.Stored else part
            for part in self.parts
        ]
        return Parcel(self.records, parts)


def _read(plane: Plane, label: str, name: str) -> memoryview:
    """Read content into new memory. An earlier version, which this machine has sent, is not downloaded."""
    store = capabilities(plane).content_store
    assert store is not None
    return store.load(name, label)


class _Attributes:
    """Pickles as ``vars(owner)``, so that ``config = vars(args)`` remains the ``__dict__`` of ``args``."""

    def __init__(self, owner: object) -> None:
        self._owner = owner

    def __reduce__(self) -> tuple[Any, ...]:
        return vars, (self._owner,)


class _Adopted:
    """Pickles as a library's global container, with the items of `own`, whose number it gets."""

    def __init__(self, own: Any, place: markers.Place) -> None:
        self.own = own
        self._place = place

    def __reduce__(self) -> tuple[Any, ...]:
        return rebuild.adopted, (self._place.module, *self._place.steps, self.own.copy())


_BY_NAME: Final = (*DEFINITIONS, _Attributes)


class _PartsPickler(VariablePickler):
    """Also gives each column of plain Python objects its own buffer. Digests do not depend on this.

    Attributes
    ----------
    linkable : dict
        The objects that it has written and that can have links, by `id`.
    closable : list
        Those that may be writers.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.linkable: dict[int, Any] = {}
        self.closable: list[Any] = []

    def reducer_override(self, obj: Any) -> Any:
        reduced = self._reduce_part(obj)
        if self.table.may_write(type(obj)):
            # What is looked up or opened anew has no old state, apart from the offset of a file.
            is_anew = type(reduced) is tuple and reduced[0] in (live.rebuild, rebuild.module_global)
            if not is_anew or type(obj) is io.FileIO:
                self.closable.append(obj)
        return reduced

    def _reduce_part(self, obj: Any) -> Any:
        if LINKING.for_class(type(obj)) is not None:
            self.linkable[id(obj)] = obj
        if not columns.has_objects(obj) or self.table.is_for_save:
            return super().reducer_override(obj)
        if (view := self._reduce_object_view(obj)) is not None:
            return view
        lines: list[Any] = columns.lines_of(obj)
        for place, line in enumerate(lines):
            if ATOMS.issuperset(map(type, line)):
                lines[place] = Call(*columns.reduce_atoms(line))
        return columns.reduce_objects(obj, lines)


class _HidingPickler(_PartsPickler):
    """Also replaces credentials."""

    def __init__(self, replace: Callable[..., object], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._replace = replace

    def persistent_id(self, obj: Any) -> object:
        if type(obj) in (str, bytes) and len(obj) < LONG_TEXT:
            return self._replace(obj, is_variable=obj is self.root)
        return super().persistent_id(obj)


class _InSteps(NamedTuple):
    """A file whose writes are steps of the pass."""

    file: Segmented

    def write(self, data: Any) -> None:
        passes.step(memoryview(data).nbytes)
        self.file.write(data)


class Packer:
    """Collect values and pack those that can be pickled.

    Parameters
    ----------
    hasher : callable, optional
        Makes the hasher of each probe. By default, the digests are those of `input_digest`.
    is_result : bool
        Whether a job packs the values for its notebook, whose copies then complete the files of writers.
    adopts : bool
        Whether a value that is a library's global container remains that library's in the other process.

    Attributes
    ----------
    probes : dict
        The probe of each accepted value, by name.
    refused : dict
        For each rejected value, the reason.
    references : dict
        For each packed value, the numbers of the objects of earlier values that it refers to, in order.
    written : dict
        For each packed value of a save or a result that has writers, the versions of their files.
    hidden : Hidden or None
        After `pack`, the credentials of the clients, if there are any.
    """

    def __init__(
        self,
        table: Table,
        hasher: Callable[[], Hasher] | None = None,
        *,
        is_result: bool = False,
        adopts: bool = False,
    ) -> None:
        self._adopts = adopts
        self._of_libraries: dict[int, markers.Place] = {}  # during `pack`
        self._is_result = is_result
        self._table = table
        self._hasher = hasher
        self._anchors = table.anchors()
        self._loose: set[str] = set()
        self.probes: dict[str, Probe] = {}
        self._large: dict[str, Probe] = {}  # so that a new probe need not search all the others
        self.refused: dict[str, str] = {}
        self.references: dict[str, list[int]] = {}
        self.written: dict[str, written.Versions] = {}
        self.hidden: credentials.Hidden | None = None
        self._links: NewLinks  # during `pack`

    @property
    def table(self) -> Table:
        """The table that numbers the objects."""
        return self._table

    @functools.cached_property
    def _owners(self) -> dict[int, object]:
        """The values of variables, by the `id` of their ``__dict__``."""
        owners = {}
        for value in list(self._table.namespace.values()):
            if type(value) is str:  # IPython adds one for each cell
                continue
            with contextlib.suppress(Exception):  # the ``__dict__`` of a proxy may raise anything
                if type(value).__dictoffset__ and not issubclass(type(value), DEFINITIONS):
                    owners[id(object.__getattribute__(value, "__dict__"))] = value
        return owners

    def add(self, name: str, value: object, *, limit: float = math.inf, loose: bool = False) -> Probe | None:
        """Add a value. Return None if it cannot be pickled or is larger than `limit` bytes.

        A `loose` value adds no objects to the table, and is packed after all others.
        """
        # Pickling a bar fails only with some versions of IPython, but loading it fails with all of them.
        if libraries.is_active_bar(value) and self._table.reduce_live is None:
            self.refused[name] = PROGRESS_BAR
            return None
        if type(value) is dict and not loose and id(value) in self._owners:
            value = _Attributes(self._owners[id(value)])
        probe = self._new_probe(limit)
        try:
            with warnings.catch_warnings(action="ignore"):
                probe.dump(value)
        except TooLarge:
            self.refused[name] = f"it is larger than {size(limit)}"
            return None
        except Exception as error:  # noqa: BLE001 - a user's object may raise anything
            self.refused[name] = _reason(name, value, probe.last, error)
            return None
        self.add_probed(name, probe)
        if loose:
            self._loose.add(name)
        return probe

    def add_probed(self, name: str, probe: Probe) -> None:
        """Add the value that a probe has read in this pass, with a table of the same objects."""
        self.refused.pop(name, None)
        self.probes[name] = probe
        if len(probe.seen) >= LEAST_REUSED:
            self._large[name] = probe

    def add_links(self, *, is_result: bool) -> None:
        """Add the present links of the objects that the other process has, if they can have any."""
        links = CurrentLinks(self._table, is_result=is_result)
        if links.calls():
            self.add(CURRENT_LINKS, links, loose=True)

    def _new_probe(self, limit: float) -> Probe:
        if self._hasher is None:
            return InputProbe(self._table, self._anchors, limit)
        if self._hasher is NoHash and limit == math.inf:
            return PartsProbe(self._table, self._anchors, self._large.values())
        return Probe(self._table, self._anchors, limit, self._hasher())

    @property
    def left_behind(self) -> list[str]:
        """The attributes and hooks of PyTorch modules that are omitted because they cannot be pickled."""
        return sorted({label for probe in self.probes.values() for label in probe.left_behind})

    def shared_values(self) -> dict[str, Any]:
        """Return the values that were added, apart from the loose ones."""
        return {name: probe.root for name, probe in self.probes.items() if name not in self._loose}

    def drop(self, name: str) -> None:
        """Remove a value that was added."""
        del self.probes[name]
        self._large.pop(name, None)

    def pack(
        self, first: Collection[str] = (), last: Collection[str] = (), anchors: Iterable[Any] = ()
    ) -> Parcel:
        """Pickle the values: modules, those named `first`, definitions, others, and those named `last`.

        If one of the `anchors` has the same memory as a new anchor would, it is used instead.
        """
        shared = (probe for name, probe in self.probes.items() if name not in self._loose)
        needed = self._anchors.extended(array for probe in shared for array in probe.arrays)
        preferred = {arrays.bounds(anchor): anchor for anchor in anchors}
        chosen = arrays.Anchors(preferred.get(arrays.bounds(anchor), anchor) for anchor in needed)
        carriers = self._carriers(chosen)
        self._links = NewLinks(self._table.numbers)
        self.hidden = self._find_credentials()
        parcel = Parcel()
        ranks = self._ranks()
        variables = (probe.root for name, probe in self.probes.items() if name.isidentifier())
        self._of_libraries = markers.places_of_containers(variables if self._adopts else ())

        def place(name: str) -> tuple[int | str, ...]:
            # Loading an object may run its methods, which may need the modules and functions of the notebook.
            kind = type(self.probes[name].root)
            return (
                name in self._loose,
                name in last,
                Kind.HELD.includes(name),
                not issubclass(kind, ModuleType),
                name not in first,
                not issubclass(kind, (type, FunctionType)),
                id(self.probes[name].root) not in self._of_libraries,  # before the values that contain it
                # A bulk is pickled object by object if an earlier value has one of its parts.
                -sum(len(bulk.parts) for bulk in self.probes[name].bulks.values()),
                ranks.get(name, 0),
                name,
            )

        for name in sorted(self.probes, key=place):
            self._append(parcel, name, chosen, carriers)
        return parcel

    def _carriers(self, anchors: arrays.Anchors) -> set[int]:
        """Return the `id` of each lasting object that a value may be pickled with, although it lacks it."""
        carriers = set(map(id, anchors))
        # A view of objects brings all items of its anchor, which the values with the other views have.
        new = arrays.Anchors(each for each in anchors if each.dtype.hasobject)
        for probe in self.probes.values():
            if any(new.around(array) is not None for array in probe.arrays):
                carriers.update(probe.seen)
        return carriers

    def clients_in(self, name: str) -> list[Any]:
        """Return the clients in a value that was added, apart from those that the table had before."""
        seen = self.probes[name].seen
        return [client for key, client in list(kinds.known.items()) if key in seen]

    def _stored_code(self) -> Iterable[str] | None:
        """Return the cells that are stored with the parcel, or None if it is the input of a job."""
        return credentials.memory.code

    def _find_credentials(self) -> credentials.Hidden | None:
        names = list(filter(self.clients_in, self.probes))
        for name in names:
            search.remember_owners(obj for index, obj in self.probes[name].seen.values() if index)
        code = self._stored_code()
        clients = list(kinds.known.values())  # a job's results may quote the requests of any of them
        if code is None:
            clients = [client for client in clients if id(client) in self._table.numbers]
            clients += [client for name in names for client in self.clients_in(name)]
        keys = self._keys(clients)
        if not (keys or kinds.known or credentials.memory.received):
            return None
        return credentials.Hidden(clients, self._table, code, keys=keys)

    def _keys(self, clients: list[Any]) -> Mapping[str, str | None]:
        """Return the `keys` of `Hidden`."""
        return credentials.keys_for(self._table, self.probes)

    def _pickler_for(self, name: str) -> Callable[..., _PartsPickler]:
        if not self.hidden:
            return _PartsPickler
        replace = functools.partial(self.hidden.replace, name, has_client=bool(self.clients_in(name)))
        return functools.partial(_HidingPickler, replace)

    def _ranks(self) -> Mapping[str, int]:
        """Return the place of each value among those that could be packed in any order."""
        return {}

    def _append(self, parcel: Parcel, name: str, anchors: arrays.Anchors, carriers: set[int]) -> None:
        """Pickle one value, and number its objects. See `_carriers`."""
        value: Any = self.probes[name].root
        is_loose = name in self._loose
        if is_loose:  # it can be loaded by itself, so it must not be a view of an anchor that is new
            anchors = self._anchors
        file = Segmented()
        buffers: list[pickle.PickleBuffer] = []
        pickler = self._pickler_for(name)(_InSteps(file), self._table, anchors, buffers.append)
        pickler.bulks = {key: bulk for key, bulk in self.probes[name].bulks.items() if self._is_whole(bulk)}
        if (
            not is_loose
            and id(value) not in self._table.numbers
            and (place := self._of_libraries.get(id(value)))
        ):
            value, pickler.bulks = _Adopted(value, place), {}
        try:
            with warnings.catch_warnings(action="ignore"):
                pickler.dump(value)
            if not is_loose:
                self._links.append(pickler, pickler.linkable)
            if self._table.refine is not None:
                _append_set_orders(pickler, value if name == UPDATED_SETS else ())
            self._record_writers(name, pickler.closable, file)
            parts = [memoryview(file), *map(pickler.columns.view_of, buffers)]
        except Exception as error:  # noqa: BLE001 - a user's object may raise anything
            self.refused[name] = _reason(name, value, pickler.last, error)
            del self.probes[name]
            return
        added: dict[int, Any] = {}
        if not is_loose:
            added = _lasting(pickler, self.probes[name], carriers)
        slots = []
        type_names = []
        for slot, obj in added.items():
            slots.append(slot)
            if type(obj) is Bulk:
                self._add_bulk(obj)
                type_names += [type(obj.root).__name__, *obj.layout]
                if obj.parts:
                    slots.append(-len(obj.parts))
            elif type(obj) is Slice:  # only the loading process lists its parts
                self._table.add_bulk(MISSING, [MISSING] * obj.n_parts, ids=())
                slots.append(-obj.n_parts)
            else:
                self._table.add(obj)
                type_names.append(type(obj).__name__)
        shape = blake3(" ".join(type_names).encode()).digest(8)
        if pickler.own_numbers:
            parcel.renumbered[len(parcel.records)] = dict(enumerate(pickler.own_numbers))
        parcel.records.append(Record(name, list(map(size_of_part, parts)), slots, shape))
        parcel.parts += parts
        self.references[name] = pickler.references

    def _record_writers(self, name: str, objects: list[Any], file: Segmented) -> None:
        """Put the versions of files before a pickle. Pickling has flushed them."""
        is_save = self._table.refine is not None
        if self._is_result and not is_save:
            disarm(obj for obj, _ in writers.among(objects))
        is_checked = is_save or (self._is_result and self._table.shares_files)
        if is_checked and objects and (versions := written.versions_of(objects)):
            self.written[name] = versions
            file[:0] = record = written.Written(versions, is_save).encoded()
            file.cuts = [cut + len(record) for cut in file.cuts]

    def _is_whole(self, bulk: Bulk) -> bool:
        """Return whether a bulk is as it was read, and nothing pickled with or before it has its parts."""
        if bulk.is_shared or len(bulk.root) != bulk.length:
            return False
        return self._table.numbers.keys().isdisjoint(bulk.ids)

    def _add_bulk(self, bulk: Bulk) -> None:
        table = self._table
        if not bulk.parts:
            table.summaries[len(table.objects)] = bulk.summary
        table.add_bulk(bulk.root, bulk.parts, bulk.ids)


def _append_set_orders(pickler: VariablePickler, updated: Iterable[object]) -> None:
    written = [obj for _, obj in sorted(pickler.memo.copy().values())]
    bulks = [obj for obj in written if type(obj) is Bulk]
    set_order.append(pickler, [*written, *updated, *(bulk.root for bulk in bulks)])
    for bulk in bulks:
        set_order.append(pickler, bulk.parts, Call(getattr, (bulk, "parts")))


def references_digest(numbers: Iterable[int]) -> bytes:
    """Return the digest of one value's `Packer.references`."""
    return blake3(array.array("q", numbers).tobytes()).digest(8)


def _lasting(pickler: VariablePickler, probe: Probe, carriers: set[int]) -> dict[int, Any]:
    """Return the objects of a pickle that belong to its value, in the order of their memo indexes.

    The probe has seen these objects too. All others are temporary, such as the result of ``__getstate__``.
    """
    lasting = {}
    for key, (slot, obj) in pickler.memo.copy().items():
        if type(obj) is _Adopted:
            lasting[slot] = obj.own
        is_bulk = type(obj) is Bulk or (type(obj) is Slice and obj.n_parts > 0)
        if key not in probe.seen and key not in carriers and not is_bulk:
            continue
        # What is pickled by name already exists in the other process, and is not that process's copy.
        if key in pickler.by_value or not issubclass(type(obj), _BY_NAME):
            lasting[slot] = obj
    return {slot: lasting[slot] for slot in sorted(lasting)}


def _reason(name: str, value: object, culprit: object, error: Exception) -> str:
    """Return why a value cannot be pickled, including the path to the offending part."""
    if isinstance(error, Obstacle):
        return str(error)
    if isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError):
        return "it is nested too deeply to be pickled"
    if registry.has_role(type(value), Role.PROGRESS_BAR):
        return PROGRESS_BAR
    # The last object that the pickler saw is only to blame if the error is about its type.
    names_it = isinstance(error, TypeError) and type(culprit).__name__ in str(error)
    if culprit is not None and (names_it or isinstance(error, Culprit)):
        with contextlib.suppress(Exception):  # the search reads attributes of the user's objects
            path = capture.path_to(value, culprit)
            if path is not None:
                subject = name + path if path else "it"
                return f"{subject} is a {capture.type_name(culprit)}, which cannot be pickled"
    if isinstance(error, Culprit):
        return str(error)
    return first_line(f"{type(error).__name__}: {error}", 200)


def references_in(data: bytes | bytearray | memoryview) -> Iterator[int]:
    """Yield the numbers by which a pickle refers to the objects of its table, without loading it."""
    instructions = (each for each in pickletools.genops(io.BytesIO(data)) if each[0].name != "FRAME")
    for (source, argument, _), (opcode, _, _) in pairwise(instructions):
        # The argument of another instruction may be an index into the pickle's memo.
        if opcode.name == "BINPERSID" and source.name.startswith("BININT") and argument:  # 0 is the namespace
            yield argument


class _Loader(Unpickler):
    def __init__(self, data: Any, buffers: list[Any], table: Table, renumbered: Mapping[int, int]) -> None:
        self.file = io.BytesIO(data)
        super().__init__(self.file, buffers=buffers)
        self._renumbered = renumbered
        self._table = table

    def _is_by_value(self, cls: type) -> bool:
        # The hook of a base could put a stored copy in the place of the present class, in a registry.
        is_protected = is_users_definition(cls) and rebuild.is_kept(sys.modules["__main__"])
        return super()._is_by_value(cls) or id(cls) in self._table.numbers or is_protected

    def persistent_load(self, number: int | str | bytearray | Loaded) -> Any:
        if isinstance(number, bytearray):
            return credentials.resolve(number, needs_keys=live.is_resuming.get())
        if isinstance(number, Loaded):
            return number.root
        if isinstance(number, str):
            return rebuild.constant(number)
        number = self._renumbered.get(number, number)
        obj = self._table.objects[number]
        if obj is MISSING:
            cause = next((f": {why}" for numbers, why in self._table.failures if number in numbers), "")
            raise pickle.UnpicklingError(f"it shares an object with a value that failed to load{cause}")
        return obj


class Unpacked(NamedTuple):
    """One value of a parcel, or the error that loading it raised."""

    name: str
    value: Any
    error: Exception | None


def unpack(parcel: Parcel, table: Table, *, is_input: bool = False) -> Iterator[Unpacked]:
    """Load the values in order, and add their objects to the table.

    The values use the parcel's memory, so a parcel can only be unpacked once. If it `is_input` of an
    earlier job, its writers never complete their files.
    """
    for index, (record, (data, *buffers)) in enumerate(parcel.by_record()):
        loader = _Loader(data, buffers, table, parcel.renumbered.get(index, {}))
        memo: Mapping[int, Any] = {}
        value = None
        failure = None
        try:
            files = written.written_in(data)
            written.check(files.versions)
            with warnings.catch_warnings(action="ignore"):
                value = loader.load()
            set_order.restore(loader, loader.file)
            if record.slots or files.versions:
                memo = loader.memo.copy()
            written.adopt(memo.values(), files, is_input=is_input)
        except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
            failure = error
            disarm(loader.memo.copy().values())  # they are about to be dropped, and may be incomplete
        # In its cycle, the loader would keep all objects until a collection, which may close a file before
        # its writer has completed it, or finalize a writer long after the user has replaced it.
        vars(loader).clear()
        first = len(table.objects)
        for slot in record.slots:  # also after a failure, so that later objects keep their numbers
            obj = memo.get(slot, MISSING)
            if type(obj) is Loaded:
                table.add_bulk(obj.root, obj.parts, ids_of(obj.parts))
            elif slot >= 0:
                table.add(obj)
            elif failure is not None:
                table.objects += [MISSING] * -slot
        if failure is not None:  # only its text, since its traceback would keep the incomplete objects
            table.failures.append((range(first, len(table.objects)), first_line(str(failure), 300)))
        yield Unpacked(record.name, value, failure)
