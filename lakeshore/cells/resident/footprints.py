"""Find the objects and the memory that a value consists of, in order to know which values share them."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from types import CodeType, FunctionType, ModuleType
from typing import Any

from lakeshore.analysis.modules import is_own
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import arrays
from lakeshore.cells.pickling.hashers import NoHash, try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.reachable import notebook_code, parts_of

Storage = tuple[str, int]
"""The device and the address of a tensor's memory."""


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
