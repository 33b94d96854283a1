"""Notice which of the kernel's objects have changed since a worker got them, by their shallow states."""

from __future__ import annotations

import enum
import marshal
import weakref
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Final, NamedTuple

import xxhash

from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.cells import arrays
from lakeshore.cells.bulks.reading import LEAST_ITEMS, ROOTS, WITHOUT_REFERENCES
from lakeshore.cells.bulks.scalars import exact_values, is_scalar
from lakeshore.cells.bulks.transfer import FOR_MARSHAL
from lakeshore.cells.pickling.hashers import NoHash, fast_hash
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.reductions import NEW_OBJECT, state_of
from lakeshore.cells.pickling.states import Differ, can_change, content_of, names_of
from lakeshore.cells.pickling.table import LONG_TEXT, Table

_MOST_LEVELS: Final = 2
_TEXTS: Final = (str, bytes)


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
