"""The shallow state of a numbered object, and the update that gives it to the copy in another process."""

from __future__ import annotations

import collections
import copyreg
import enum
import operator
import struct
import sys
import uuid
from collections.abc import Collection, Iterable
from itertools import chain
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_own
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.integrations import libraries
from lakeshore.cells import arrays, rebuild, updates
from lakeshore.cells.bulks.columns import have_known_zones, is_scalar
from lakeshore.cells.clients import kinds
from lakeshore.cells.pickling.picklers import CLASS_CACHES, Copy, Probe, can_pickle, probe
from lakeshore.cells.pickling.reductions import NEW_OBJECT, REPEATABLE_SETTERS
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.updates import Update
from lakeshore.functions import deferred, registries

PLAIN_CONTAINERS: Final = (list, dict, set, bytearray)
"""The built-in types whose items are all of their state."""
NAMESPACES: Final = (type, ModuleType)
_BLANK_MAKERS: Final = (NEW_OBJECT, kinds.blank, copyreg._reconstructor)  # type: ignore[attr-defined]
_POINTER: Final = struct.calcsize("P")
_BINDINGS: Final = ("pybind11", "nanobind")
"""Binding libraries whose classes ignore ``__setstate__`` on an object that is already initialized."""


class State(NamedTuple):
    """A shallow snapshot of an object. Numbered objects within it are recorded by reference.

    Attributes
    ----------
    content : list or bytes or None
        The object's parts if comparing them by identity is enough, otherwise a digest of them. None if the
        object cannot be pickled.
    form : object
        The properties that an in-place update cannot change, such as the constructor's arguments.
    """

    content: list[Any] | bytes | None
    form: object = None


class Reduction(NamedTuple):
    """The result of ``__reduce__``."""

    make: Any
    arguments: tuple[Any, ...]
    state: Any = None
    list_items: Iterable[Any] | None = None
    dict_items: Iterable[Any] | None = None
    setter: Any = None


class Differ:
    """Reads the states of a table's objects, and builds their updates.

    Parameters
    ----------
    portable : bool
        Record only digests, so that a state can be compared with that of an object in another table.

    Attributes
    ----------
    anchors : Anchors
        The table's anchors. Assign them again after removing an array from the table.
    """

    def __init__(self, table: Table, *, portable: bool = False) -> None:
        self.table = table
        self.anchors = table.anchors()
        self.portable = portable

    def parts(self, obj: Any) -> Iterable[int]:
        """Return the numbers of the objects that an object refers to directly."""
        items = self._known_items(obj)
        if items is not None:
            return self.table.numbers_of(items)
        return self.numbers_in(content_of(obj))

    def numbers_in(self, value: object) -> set[int]:
        """Return the numbers by which the pickle of a value refers to the table."""
        reader = Probe(self.table, self.anchors)
        reader.try_dump(value)  # after a failure, it still has the parts that it found before
        return reader.numbered

    def _known_items(self, obj: Any) -> list[Any] | None:
        """Return the parts of an object if all of them are numbered or constant, otherwise None."""
        kind = type(obj)
        if kind is list or kind is set:
            items = list(obj)
        elif kind is dict or (kind is collections.OrderedDict and not vars(obj)):
            items = [*obj, *obj.values()]
        elif kind in self.table.ordinary:
            attributes = vars(obj)
            if not self._are_known(attributes.values()):
                return None
            return [kind, *attributes, *attributes.values()]
        elif kind in self.table.slotted:
            return self._known_slots(obj)
        elif kind is uuid.UUID:  # each row may have one
            return [obj.int, obj.is_safe]
        elif issubclass(kind, type):
            registered = dict.fromkeys(registries.entries_of(obj))
            return list(chain.from_iterable((names_of(obj) | registered).items()))
        else:
            return None
        return items if self._are_known(items) else None

    def _known_slots(self, obj: object) -> list[Any] | None:
        """Return `_known_items` for a row with slots, which often has dates, enums and tuples too."""
        items: list[Any] = [getattr(obj, name, MISSING) for name in self.table.slotted[type(obj)]]
        classes = [type(obj)]
        for item in items:
            kind = type(item)
            if kind in ATOMS or id(item) in self.table.numbers:
                continue
            if kind is tuple:
                items += item
            elif issubclass(kind, enum.Enum) and type(item._value_) in ATOMS:
                classes.append(kind)
            elif not (is_scalar(kind) and have_known_zones(kind, [item])):
                return None
        return classes + items

    def _is_plain(self, kind: type) -> bool:
        return kind in self.table.ordinary or kind in self.table.slotted

    def _are_known(self, items: Collection[Any]) -> bool:
        if ATOMS.issuperset(map(type, items)):  # much faster for a long list of numbers
            return True
        numbers = self.table.numbers
        return all(type(each) in ATOMS or id(each) in numbers for each in items)

    def state(self, obj: Any) -> State:
        """Return the present state of an object."""
        try:
            items = None if self.portable else self._known_items(obj)
            if items is None:
                was_plain = self._is_plain(type(obj))
                digest = probe(content_of(obj), self.table, self.anchors).digest
                if not was_plain and self._is_plain(type(obj)):  # later states have that form too
                    return self.state(obj)
                return State(digest, self.form(obj))
        except panics.or_errors():  # a user's object may raise anything when pickled
            return State(None)
        kind = type(obj)
        return State(items, kind if self._is_plain(kind) else None)

    def form(self, obj: Any) -> object:
        """Return `State.form`."""
        kind = type(obj)
        if arrays.is_any_array(obj):
            return obj.size, obj.dtype
        if kind in PLAIN_CONTAINERS or kind is collections.OrderedDict or arrays.is_tensor(obj):
            return None
        if issubclass(kind, (*NAMESPACES, bytearray)):
            return None
        reduced = self.reduction(obj)
        if isinstance(reduced, str):
            return reduced
        is_only_class = reduced.make is NEW_OBJECT and len(reduced.arguments) == 1
        if is_only_class and not self.portable:  # the same form as an ordinary object has, without a probe
            return reduced.arguments[0]
        return probe((reduced.make, reduced.arguments), self.table, self.anchors).digest

    def reduction(self, obj: object) -> Reduction | str:
        """Return how an object is pickled. A string is the name of a global."""
        reduced = Probe(self.table, self.anchors).reduction(obj)
        return reduced if isinstance(reduced, str) else Reduction(*reduced)

    def update(self, obj: Any, before: State, now: State) -> Update | None:
        """Return the update for the other process's copy, or None if it cannot be changed in place."""
        kind = type(obj)
        if kind in PLAIN_CONTAINERS:
            return updates.set_items, obj, content_of(obj)
        if kind in self.table.ordinary and before.form is kind:
            return updates.set_vars, obj, dict(vars(obj))
        if kind in self.table.slotted and before.form is kind and isinstance(now.content, list):
            return updates.set_state, obj, obj.__getstate__(), None, True
        if issubclass(kind, type):
            return self._update_names(obj, before)
        if (tensors := arrays.tensors_like(obj)) is not None:
            return tensors.set_tensor, obj, Copy(obj)
        if not arrays.is_any_array(obj):
            return self._update_by_reduction(obj, before, now)
        # In a job, a read-only array can only have changed because the cell has locked it.
        can_write = obj.flags.writeable or not self.portable
        if can_write and now.form == before.form:
            return updates.set_array, obj, Copy(obj)
        return None

    def _update_by_reduction(self, obj: Any, before: State, now: State) -> Update | None:
        kind = type(obj)
        try:
            reduced = self.reduction(obj)
        except panics.or_errors():  # a user's object may raise anything when pickled
            return None
        if isinstance(reduced, str):
            return None
        if kind is CellType:
            return rebuild.set_cell, obj, reduced.state or []
        if reduced.setter in REPEATABLE_SETTERS and kinds.CLIENTS.for_class(kind):
            return reduced.setter, obj, reduced.state  # its form was unknown if it had a transaction
        if now.form != before.form or _needs_constructor(obj, reduced):
            if is_python_object(kind):
                return updates.take_over, obj, Copy(obj)
            return None
        if reduced.setter is not None:
            if kind is FunctionType or is_own(obj) or reduced.setter in REPEATABLE_SETTERS:
                return reduced.setter, obj, reduced.state
            return None
        if type(kind).__module__.startswith(_BINDINGS):
            return None
        items = reduced.dict_items if reduced.list_items is None else reduced.list_items
        if items is not None:
            if not issubclass(kind, updates.CONTAINERS):  # its old items cannot be removed
                return None
            items = list(items)
        return updates.set_state, obj, reduced.state, items, reduced.make in _BLANK_MAKERS

    def _update_names(self, owner: Any, before: State) -> Update:
        """Return the update of a class, which sets only the attributes that may have changed."""
        old = {}
        if isinstance(before.content, list):  # names and values alternate
            old = dict(zip(before.content[::2], before.content[1::2], strict=True))
        changed = {}
        for name, value in names_of(owner).items():
            is_rebound = old.get(name, MISSING) is not value
            may_hold_replaced = type(value) not in ATOMS and id(value) not in self.table.numbers
            # Python sets most special attributes itself, so they are only sent if the cell certainly has.
            if name.startswith("__") and not (is_rebound and old):
                continue
            if (is_rebound or may_hold_replaced) and can_pickle(value, self.table):
                changed[name] = value
        entries = registries.entries_of(owner)
        deleted = sorted(old.keys() - vars(owner).keys() - entries.keys())
        if entries.keys() - old.keys():
            return updates.set_registered, owner, changed, deleted, entries
        return updates.set_names, owner, changed, deleted


def can_change(obj: object) -> bool:
    """Return whether an object of a table is mutable."""
    return obj is not MISSING and type(obj) not in ATOMS and type(obj) is not tuple


def is_same(before: list[Any] | bytes | None, now: list[Any] | bytes | None) -> bool:
    """Return whether two values of `State.content` show that an object is unchanged."""
    if isinstance(before, list) and isinstance(now, list):
        return len(before) == len(now) and all(map(operator.is_, before, now))
    return isinstance(before, bytes) and before == now


def content_of(obj: Any) -> Any:
    """Return a shallow copy of a numbered object, which is pickled by value instead of by number."""
    kind = type(obj)
    if kind in PLAIN_CONTAINERS:
        return kind(obj)
    if issubclass(kind, type):
        # Its pickle has these objects too, so a process must keep them for as long as it keeps the class.
        annotations = {"__annotations__": vars(obj).get("__annotations__") or None}
        if sys.version_info >= (3, 14):
            annotations = deferred.annotation_state(obj)
        return names_of(obj) | annotations | registries.entries_of(obj)
    return Copy(obj)


def names_of(owner: type) -> dict[str, Any]:
    """Return the attributes that are the state of a class."""
    hidden = (
        *CLASS_CACHES,
        *deferred.CLASS_ATTRIBUTES,
        "__dict__",
        "__weakref__",
        "__annotations__",
        "_abc_impl",
    )
    return {name: value for name, value in vars(owner).items() if name not in hidden}


def _needs_constructor(obj: object, reduced: Reduction) -> bool:
    """Return whether an object has attributes that `updates.set_state` would remove and not restore.

    Loading its pickle would get them from the constructor's arguments, as a Keras model does from its file.
    """
    kind = type(obj)
    if reduced.make in _BLANK_MAKERS or reduced.setter is not None or hasattr(kind, "__setstate__"):
        return False
    if reduced.make is rebuild.attribute_dict:  # its items are its attributes
        return False
    present = {*libraries.attributes_of(obj), *updates.slot_values(obj)}
    states = reduced.state if type(reduced.state) is tuple else (reduced.state,)
    return bool(present.difference(*(state for state in states if isinstance(state, dict))))


def is_python_object(kind: type) -> bool:
    """Return whether all state of an instance is in its attributes or in a built-in container's items."""
    bases = (collections.defaultdict, *updates.CONTAINERS, object)
    base = next(base for base in bases if issubclass(kind, base))
    # Besides its slots, an instance may have a pointer to its dict and one to its weak references.
    pointers = len(updates.slots_of(kind)) + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    return kind.__basicsize__ <= base.__basicsize__ + pointers * _POINTER and not kind.__itemsize__
