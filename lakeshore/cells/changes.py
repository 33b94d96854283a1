"""Detect which objects of a table have changed, and build updates for their copies in the other process."""

from __future__ import annotations

import collections
import contextlib
import copyreg
import operator
import struct
import warnings
from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import arrays, libraries, rebuild, updates
from lakeshore.cells.picklers import CLASS_CACHES, Copy, Probe, can_pickle, module_data, probe
from lakeshore.cells.table import MISSING, Table
from lakeshore.cells.updates import Update

_CONTAINERS: Final = (list, dict, set, bytearray)
"""The built-in types whose items are all of their state."""
_NAMESPACES: Final = (type, ModuleType)
_BLANK_MAKERS: Final = (copyreg.__newobj__, copyreg._reconstructor)  # type: ignore[attr-defined]
_POINTER: Final = struct.calcsize("P")
_BINDINGS: Final = ("pybind11", "nanobind")
"""Binding libraries whose classes ignore ``__setstate__`` on an object that is already initialized."""


class _State(NamedTuple):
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


class _Reduction(NamedTuple):
    """The result of ``__reduce__``."""

    make: Any
    arguments: tuple[Any, ...]
    state: Any = None
    list_items: Iterable[Any] | None = None
    dict_items: Iterable[Any] | None = None
    setter: Any = None


class Changes(NamedTuple):
    """The changes to the objects of a table.

    Attributes
    ----------
    updates : list
        Updates for the objects that can be changed in place, in the order in which to apply them.
    replaced : list of int
        The numbers of the other changed objects. They are removed from the table, so that the objects that
        refer to them get new copies.
    lost : list of int
        The numbers of objects that can no longer be pickled.
    """

    updates: list[Update]
    replaced: list[int]
    lost: list[int]


class Watch:
    """A snapshot of all objects of a table, for detecting changes later.

    Parameters
    ----------
    portable : bool
        Record only digests, so that the snapshot can be compared with the objects of another table.
    """

    def __init__(self, table: Table, *, portable: bool = False) -> None:
        self._table = table
        self._portable = portable
        self._anchors = table.anchors()
        # Number 0 is the namespace, whose variables are compared by name.
        self._numbers = [n for n, obj in enumerate(table.objects) if n > 0 and _can_change(obj)]
        with warnings.catch_warnings(action="ignore"):
            self._before = {n: self._state(table.objects[n]) for n in self._numbers}

    def changes(self, table: Table | None = None) -> Changes:
        """Compare the snapshot with the current objects, or with the same numbers in another `table`."""
        own = self._table
        if table is None:
            table = own
        self._table = table
        self._anchors = table.anchors()
        changed: dict[int, Update | None] = {}
        lost: list[int] = []
        with warnings.catch_warnings(action="ignore"):
            for n in self._numbers:
                if table is not own and table.objects[n] is own.objects[n]:  # such as a module
                    continue
                now = self._state(table.objects[n])
                if _is_same(self._before[n].content, now.content):
                    continue
                if now.content is None:
                    lost.append(n)
                else:
                    changed[n] = self._update(n, now)
            self._add_holders(changed, lost)
        in_place = {n: update for n, update in changed.items() if update is not None}
        # Update arrays first, since they have no parts. Parts usually have higher numbers than their owner.
        order = sorted(in_place, key=lambda n: (not arrays.is_array(table.objects[n]), -n))
        replaced = sorted(changed.keys() - in_place.keys())
        return Changes([in_place[n] for n in order], replaced, lost)

    def _add_holders(self, changed: dict[int, Update | None], lost: list[int]) -> None:
        """Add the objects that refer to a replaced object, and remove replaced objects from the table."""
        todo = [n for n, update in changed.items() if update is None]
        if not todo:
            return
        holders = self.holders()
        replaced = set(todo)
        while todo:
            number = todo.pop()
            obj = self._table.objects[number]
            self._table.numbers.pop(id(obj), None)
            if arrays.is_array(obj):  # its views can no longer refer to it
                self._anchors = self._table.anchors()
            for n in holders[number] - replaced - set(lost):
                changed[n] = self._update(n, self._state(self._table.objects[n]))
                if changed[n] is None:
                    replaced.add(n)
                    todo.append(n)

    def holders(self) -> dict[int, set[int]]:
        """Map each object's number to the numbers of the objects that refer to it directly."""
        holders: dict[int, set[int]] = collections.defaultdict(set)
        for n in self._numbers:
            for part in self._parts(self._table.objects[n]):
                holders[part].add(n)
        return holders

    def _parts(self, obj: Any) -> Iterable[int]:
        numbers = self._table.numbers
        items = self._known_items(obj)
        if items is not None:
            return {numbers[key] for key in map(id, items) if key in numbers}
        reader = Probe(self._table, self._anchors)
        with contextlib.suppress(Exception):  # keep the parts that were found before pickling failed
            reader.dump(_content(obj))
        return reader.numbered

    def _known_items(self, obj: Any) -> list[Any] | None:
        """Return the parts of an object if all of them are numbered or constant, otherwise None."""
        kind = type(obj)
        if kind is list or kind is set:
            items = list(obj)
        elif kind is dict or (kind is collections.OrderedDict and not vars(obj)):
            items = [*obj, *obj.values()]
        elif kind in self._table.ordinary:
            attributes = vars(obj)
            if not self._are_known(attributes.values()):
                return None
            return [kind, *attributes, *attributes.values()]
        elif issubclass(kind, _NAMESPACES):
            return list(chain.from_iterable(_names(obj).items()))
        else:
            return None
        return items if self._are_known(items) else None

    def _are_known(self, items: Collection[Any]) -> bool:
        if ATOMS.issuperset(map(type, items)):  # much faster for a long list of numbers
            return True
        numbers = self._table.numbers
        return all(type(each) in ATOMS or id(each) in numbers for each in items)

    def _state(self, obj: Any) -> _State:
        try:
            items = None if self._portable else self._known_items(obj)
            if items is None:
                digest = probe(_content(obj), self._table, self._anchors).digest
                return _State(digest, self._form(obj))
        except Exception:  # noqa: BLE001 - a user's object may raise anything when pickled
            return _State(None)
        kind = type(obj)
        return _State(items, kind if kind in self._table.ordinary else None)

    def _form(self, obj: Any) -> object:
        kind = type(obj)
        if _is_any_array(obj):
            return obj.size, obj.dtype
        if kind in _CONTAINERS or kind is collections.OrderedDict or arrays.is_tensor(obj):
            return None
        if issubclass(kind, (*_NAMESPACES, bytearray)):
            return None
        reduced = self._reduction(obj)
        if isinstance(reduced, str):
            return reduced
        is_only_class = reduced.make is copyreg.__newobj__ and len(reduced.arguments) == 1  # type: ignore[attr-defined]
        if is_only_class and not self._portable:  # the same form as an ordinary object has, without a probe
            return reduced.arguments[0]
        return probe((reduced.make, reduced.arguments), self._table, self._anchors).digest

    def _reduction(self, obj: object) -> _Reduction | str:
        """Return how an object is pickled. A string is the name of a global."""
        reduced = Probe(self._table, self._anchors).reduction(obj)
        return reduced if isinstance(reduced, str) else _Reduction(*reduced)

    def _update(self, number: int, now: _State) -> Update | None:
        """Return the update for the other process's copy, or None if it cannot be changed in place."""
        obj = self._table.objects[number]
        before = self._before[number]
        kind = type(obj)
        if kind in _CONTAINERS:
            return updates.set_items, obj, _content(obj)
        if kind in self._table.ordinary and before.form is kind:
            return updates.set_vars, obj, dict(vars(obj))
        if issubclass(kind, _NAMESPACES):
            return self._update_names(obj, before)
        if arrays.is_tensor(obj):
            return updates.set_tensor, obj, Copy(obj)
        if not _is_any_array(obj):
            return self._update_by_reduction(obj, before, now)
        # In a job, a read-only array can only have changed because the cell has locked it.
        can_write = obj.flags.writeable or not self._portable
        if can_write and now.form == before.form:
            return updates.set_array, obj, Copy(obj)
        return None

    def _update_by_reduction(self, obj: Any, before: _State, now: _State) -> Update | None:
        kind = type(obj)
        try:
            reduced = self._reduction(obj)
        except Exception:  # noqa: BLE001 - a user's object may raise anything when pickled
            return None
        if isinstance(reduced, str):
            return None
        if kind is CellType:
            return rebuild.set_cell, obj, reduced.state or []
        if now.form != before.form:  # it must be constructed anew
            if _is_python_object(kind):
                return updates.take_over, obj, Copy(obj)
            return None
        if reduced.setter is not None:
            if kind is FunctionType:  # any other setter may expect a blank object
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

    def _update_names(self, owner: Any, before: _State) -> Update:
        """Return the update of a class or a module, which sets only the attributes that may have changed."""
        old = {}
        if isinstance(before.content, list):  # names and values alternate
            old = dict(zip(before.content[::2], before.content[1::2], strict=True))
        changed = {}
        for name, value in _names(owner).items():
            is_rebound = old.get(name, MISSING) is not value
            may_hold_replaced = type(value) not in ATOMS and id(value) not in self._table.numbers
            # Python sets most special attributes itself, so they are only sent if the cell certainly has.
            if name.startswith("__") and not (is_rebound and old):
                continue
            if (is_rebound or may_hold_replaced) and can_pickle(value, self._table):
                changed[name] = value
        deleted = sorted(old.keys() - vars(owner).keys())
        return updates.set_names, owner, changed, deleted


def names_holding(numbers: Collection[int], variables: Mapping[str, Any], table: Table) -> list[str]:
    """Return the names of the variables that contain one of the numbered objects, at any depth."""
    found = set(numbers)
    todo = list(numbers)
    if not found:
        return []
    holders = Watch(table).holders()
    while todo:
        new = holders[todo.pop()] - found
        found |= new
        todo += new
    names = []
    for name, value in variables.items():
        reader = Probe(table, table.anchors())
        with contextlib.suppress(Exception):  # keep the parts that were found before pickling failed
            reader.dump(value)
        if reader.numbered & found:
            names.append(name)
    return names


def _can_change(obj: object) -> bool:
    return obj is not MISSING and type(obj) not in ATOMS and type(obj) is not tuple


def _is_same(before: list[Any] | bytes | None, now: list[Any] | bytes | None) -> bool:
    if isinstance(before, list) and isinstance(now, list):
        return len(before) == len(now) and all(map(operator.is_, before, now))
    return isinstance(before, bytes) and before == now


def _content(obj: Any) -> Any:
    """Return a shallow copy of a numbered object, which is pickled by value instead of by number."""
    kind = type(obj)
    if kind in _CONTAINERS:
        return kind(obj)
    if issubclass(kind, _NAMESPACES):
        return _names(obj)
    return Copy(obj)


def _names(owner: type | ModuleType) -> dict[str, Any]:
    if isinstance(owner, ModuleType):
        return module_data(owner)
    hidden = (*CLASS_CACHES, "__dict__", "__weakref__", "__annotations__", "_abc_impl")
    return {name: value for name, value in vars(owner).items() if name not in hidden}


def _is_any_array(obj: object) -> bool:
    return libraries.is_instance(obj, "numpy", "ndarray")


def _is_python_object(kind: type) -> bool:
    """Return whether all state of an instance is in its attributes or in a built-in container's items."""
    bases = (collections.defaultdict, *updates.CONTAINERS, object)
    base = next(base for base in bases if issubclass(kind, base))
    # Besides its slots, an instance may have a pointer to its dict and one to its weak references.
    pointers = len(updates.slots_of(kind)) + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    return kind.__basicsize__ <= base.__basicsize__ + pointers * _POINTER and not kind.__itemsize__
