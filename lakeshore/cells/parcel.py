"""A parcel: named values that are pickled separately, so that one failure does not affect the others.

Packing and unpacking add the objects of each value to a `Table` in the same order. Later values, and later
parcels in either direction, refer to those objects by number. Large buffers are stored out of band.
"""

from __future__ import annotations

import contextlib
import functools
import io
import math
import pickle
import sys
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from blake3 import blake3

from lakeshore import wire
from lakeshore.cells.picklers import Probe, TooLarge, VariablePickler
from lakeshore.cells.table import MISSING, Table
from lakeshore.functions import capture
from lakeshore.functions.pickler import Culprit, Unpickler
from lakeshore.planes.contract import Plane, linked
from lakeshore.text import first_line, size
from lakeshore.wire.codecs import Buffer

_CODE = (type, FunctionType, ModuleType)

PROGRESS_BAR = "a progress bar belongs to the process that draws it"
"""Why a tqdm bar cannot be pickled."""


class Record(NamedTuple):
    """One value of a parcel.

    Attributes
    ----------
    sizes : list of int
        The size of its pickle in bytes, followed by the size of each buffer.
    slots : list of int
        The indexes, in the pickle's memo, of the objects that it adds to the table.
    shape : bytes
        A digest of the types of those objects. Two processes use the same numbers if all shapes are equal.
    """

    name: str
    sizes: list[int]
    slots: list[int]
    shape: bytes


@dataclass(slots=True)
class Parcel:
    """A list of records, and their bytes as consecutive buffers.

    In a parcel that was read from a plane, a large buffer is a `wire.Stored` until `opened` loads it.
    """

    records: list[Record] = field(default_factory=list)
    parts: list[Any] = field(default_factory=list)

    @property
    def size(self) -> int:
        """The total size in bytes."""
        return sum(sum(record.sizes) for record in self.records)

    def listed(self) -> list[list[Any]]:
        """Return the records as plain values."""
        return [list(record) for record in self.records]

    def only(self, is_wanted: Callable[[Record], object]) -> Parcel:
        """Return a parcel of the wanted records. A record with slots can only be omitted from the end."""
        parcel, parts = Parcel(), iter(self.parts)
        for record in self.records:
            own = [next(parts) for _ in record.sizes]
            if is_wanted(record):
                parcel.records.append(record)
                parcel.parts += own
        return parcel

    def packable(self) -> list[Buffer]:
        """Return the parts as wire values, so that each large part is stored as content."""
        return [Buffer(memoryview(part)) for part in self.parts]

    @classmethod
    def read(cls, records: list[list[Any]], parts: list[Any]) -> Parcel:
        """Rebuild a parcel from the results of `listed` and `packable`."""
        parcel = cls([Record(*record) for record in records], parts)
        if (expected := sum(len(record.sizes) for record in parcel.records)) != len(parts):
            raise pickle.UnpicklingError(
                f"the pickled variables are damaged: expected {expected} blocks of data, got {len(parts)}"
            )
        return parcel

    def names(self) -> list[str]:
        """Return the variable name for each part."""
        return [
            "the cell's variables" if record.name.startswith("cell:") else record.name.rpartition(":")[2]
            for record in self.records
            for _ in record.sizes
        ]

    def opened(self, plane: Plane) -> Parcel:
        """Return the parcel with its content read; a long transfer shows a progress bar."""
        parts = [
            wire.unpack(linked(plane, wire.pack(part), name)) if type(part) is wire.Stored else part
            for name, part in zip(self.names(), self.parts, strict=True)
        ]
        return Parcel(self.records, parts)


class _Attributes:
    """Pickles as ``vars(owner)``, so that ``config = vars(args)`` remains the ``__dict__`` of ``args``."""

    def __init__(self, owner: object) -> None:
        self._owner = owner

    def __reduce__(self) -> tuple[Any, ...]:
        return vars, (self._owner,)


class Packer:
    """Collect values and pack those that can be pickled.

    Attributes
    ----------
    probes : dict
        The probe of each accepted value, by name.
    refused : dict
        For each rejected value, the reason.
    """

    def __init__(self, table: Table) -> None:
        self._table, self._anchors = table, table.anchors()
        self._values: dict[str, Any] = {}
        self._loose: set[str] = set()
        self.probes: dict[str, Probe] = {}
        self.refused: dict[str, str] = {}

    @functools.cached_property
    def _owners(self) -> dict[int, object]:
        """The values of variables, by the `id` of their ``__dict__``."""
        values = list(self._table.namespace.values())
        instances = (
            each for each in values if type(each).__dictoffset__ and not issubclass(type(each), _CODE)
        )
        owners = {}
        for each in instances:
            with contextlib.suppress(AttributeError, TypeError):
                owners[id(object.__getattribute__(each, "__dict__"))] = each
        return owners

    def add(self, name: str, value: object, *, limit: float = math.inf, loose: bool = False) -> Probe | None:
        """Add a value. Return None if it cannot be pickled or is larger than `limit` bytes.

        A `loose` value adds no objects to the table, and is packed after all others.
        """
        if type(value) is dict and not loose and id(value) in self._owners:
            value = _Attributes(self._owners[id(value)])
        probe = Probe(self._table, self._anchors, limit)
        try:
            with warnings.catch_warnings(action="ignore"):
                probe.dump(value)
        except TooLarge:
            self.refused[name] = f"it is larger than {size(limit)}"
            return None
        except Exception as error:  # noqa: BLE001 - a user's object may raise anything
            self.refused[name] = _reason(name, value, probe.last, error)
            return None
        self.refused.pop(name, None)
        self._values[name], self.probes[name] = value, probe
        if loose:
            self._loose.add(name)
        return probe

    def drop(self, name: str) -> None:
        """Remove a value that was added."""
        del self._values[name], self.probes[name]

    def pack(self, first: Collection[str] = (), last: Collection[str] = ()) -> Parcel:
        """Pickle the values: modules, those named `first`, definitions, others, and those named `last`."""
        shared = (probe for name, probe in self.probes.items() if name not in self._loose)
        anchors = self._anchors.extended(array for probe in shared for array in probe.arrays)
        carriers = {id(anchor) for anchor in anchors}
        parcel = Parcel()

        def place(name: str) -> tuple[bool | str, ...]:
            # Loading an object may run its methods, which may need the modules and functions of the notebook.
            value = self._values[name]
            is_code = isinstance(value, (type, FunctionType))
            return (
                name in self._loose,
                name in last,
                not isinstance(value, ModuleType),
                name not in first,
                not is_code,
                name,
            )

        for name in sorted(self._values, key=place):
            value, file = self._values[name], io.BytesIO()
            buffers: list[pickle.PickleBuffer] = []
            is_loose = name in self._loose
            pickler = VariablePickler(
                file, self._table, self._anchors if is_loose else anchors, buffers.append
            )
            try:
                with warnings.catch_warnings(action="ignore"):
                    pickler.dump(value)
                parts = [file.getbuffer(), *(buffer.raw() for buffer in buffers)]
            except Exception as error:  # noqa: BLE001 - as above
                self.refused[name] = _reason(name, value, pickler.last, error)
                del self.probes[name]
                continue
            added = [] if is_loose else _lasting(pickler, self.probes[name], carriers)
            for _, obj in added:
                self._table.add(obj)
            shape = blake3(" ".join(type(obj).__name__ for _, obj in added).encode()).digest(8)
            sizes = [part.nbytes for part in parts]
            parcel.records.append(Record(name, sizes, [slot for slot, _ in added], shape))
            parcel.parts += parts
        return parcel


def _lasting(pickler: VariablePickler, probe: Probe, carriers: set[int]) -> list[tuple[int, Any]]:
    """Return the objects of a pickle that belong to its value, as ``(memo index, object)`` pairs.

    The probe has seen these objects too. All others are temporary, such as the result of ``__getstate__``.
    """
    lasting = [
        (slot, obj)
        for key, (slot, obj) in pickler.memo.copy().items()
        if (key in probe.seen or key in carriers)
        and (key in pickler.by_value or not issubclass(type(obj), (*_CODE, _Attributes)))
    ]
    return sorted(lasting, key=lambda entry: entry[0])


def _reason(name: str, value: object, culprit: object, error: Exception) -> str:
    """Return why a value cannot be pickled, including the path to the offending part."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply to be pickled"
    if isinstance(value, getattr(sys.modules.get("tqdm.std"), "tqdm", ())):
        return PROGRESS_BAR
    path = None
    if isinstance(error, (Culprit, TypeError)) and culprit is not None:
        try:
            path = capture.path_to(value, culprit)
        except Exception:  # noqa: BLE001 - the search reads attributes of the user's objects
            path = None
    is_named = isinstance(error, Culprit) or type(culprit).__name__ in str(error)
    if path is None or not is_named:
        return first_line(f"{type(error).__name__}: {error}", 200)
    return f"{name + path if path else 'it'} is a {capture.type_name(culprit)}, which cannot be pickled"


class _Loader(Unpickler):
    def __init__(self, data: Any, buffers: list[Any], table: Table) -> None:
        super().__init__(io.BytesIO(data), buffers=buffers)
        self._table = table

    def _is_by_value(self, cls: type) -> bool:
        return super()._is_by_value(cls) or id(cls) in self._table.numbers

    def persistent_load(self, number: int) -> Any:
        obj = self._table.objects[number]
        if obj is MISSING:
            raise pickle.UnpicklingError(
                "this variable shares an object with another variable that failed to load"
            )
        return obj


def unpack(parcel: Parcel, table: Table) -> Iterator[tuple[str, Any, Exception | None]]:
    """Load the values in order. For each, yield its name, its value, and the error if loading failed.

    The values use the parcel's memory, so a parcel can only be unpacked once.
    """
    parts = iter(parcel.parts)
    for record in parcel.records:
        data, *buffers = (next(parts) for _ in record.sizes)
        loader = _Loader(data, buffers, table)
        memo: Mapping[int, Any] = {}
        value = failure = None
        try:
            with warnings.catch_warnings(action="ignore"):
                value = loader.load()
            memo = loader.memo.copy() if record.slots else {}
        except Exception as error:  # noqa: BLE001 - loading runs the user's code, which may raise anything
            failure = error
        for slot in record.slots:
            table.add(memo.get(slot, MISSING))
        yield record.name, value, failure
