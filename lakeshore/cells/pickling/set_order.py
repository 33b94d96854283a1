"""Give loaded sets the order that they had when they were saved.

The order depends on the hashes, and also on each earlier insertion and removal, which no method can repeat.
So the loaded set gets a new table, with each item in its former slot. The structure is that of CPython's
public header ``setobject.h``. A wrong assumption would corrupt memory, so `CHECK` must pass first.

Inserting the items in their order does not give that order, since the table may be smaller and has no removed
items. A subclass that remembers the order would differ from `set` in its type, and in later changes.

A set cannot be arranged if its items have new hashes, as objects that are hashed by address do, or if either
process lacks the feature. `has_reordered` then tells the caller to name it.
"""

from __future__ import annotations

import ctypes
import io
import pickle
import sys
from array import array
from collections import defaultdict
from collections.abc import Iterable
from itertools import compress, count
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.pickling import passes
from lakeshore.functions.self_checks import SelfCheck, expect

_SLOT_BYTES: Final = 16
"""A slot has the address of an item, and its hash."""
_REMOVED: Final = -1
"""The hash in the slot of a removed item."""
_FEW_ITEMS: Final = 64


class _Set(ctypes.Structure):
    _fields_ = (
        ("head", ctypes.c_char * object.__basicsize__),
        ("fill", ctypes.c_ssize_t),
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.POINTER(ctypes.c_char)),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
    )


class Layout(NamedTuple):
    """The size of a set's table, the slot at which `set.pop` continues, and the slots that are in use."""

    n_slots: int
    finger: int
    slots: array[int]
    hashes: array[int]


_UNKNOWN: Final = Layout(0, 0, array("q"), array("q"))
"""The layout of a set that was saved without the feature."""


def _layout_of(items: object) -> Layout:
    header = _Set.from_address(id(items))
    passes.step(2 * header.mask * _SLOT_BYTES)
    addresses, hashes = _table_of(header)
    slots = array("q", compress(count(), addresses))
    return Layout(len(hashes), header.finger, slots, array("q", compress(hashes, addresses)))


def _table_of(header: _Set) -> tuple[memoryview, memoryview]:
    """Return the addresses and the hashes in the slots of a set."""
    # This statement has no call, so no other thread can resize the set within it.
    copy = header.table[: (header.mask + 1) * _SLOT_BYTES]
    words = memoryview(copy).cast("q")
    return words[::2], words[1::2]


def append(pickler: pickle.Pickler, objects: list[Any], reference: object = None) -> None:
    """Write a further pickle with the layouts of the sets among objects that a pickler has written.

    If the pickler cannot refer to each of them, `reference` must load as their list.
    """
    sets = {index: obj for index, obj in enumerate(objects) if issubclass(type(obj), (set, frozenset))}
    can_read = bool(sets) and CHECK.passes()
    layouts = {}
    for index, items in sets.items():
        if not _loads_in_order(items) or (can_read and _has_history(items)):
            layouts[index] = _layout_of(items) if can_read else _UNKNOWN
    if layouts:
        pickler.dump((reference or {index: objects[index] for index in layouts}, layouts))


def _loads_in_order(items: Any) -> bool:
    """Recognize most small sets, of which there may be millions."""
    if type(items) not in (set, frozenset) or len(items) > _FEW_ITEMS or set(map(type, items)) - {str, int}:
        return False
    loaded = set(iter(items))
    return sys.getsizeof(loaded) == sys.getsizeof(items) and list(loaded) == list(items)


def _has_history(items: object) -> bool:
    """Return whether earlier removals affect where a set puts new items, or which one it pops."""
    header = _Set.from_address(id(items))
    return bool(header.fill != header.used or header.finger)


def restore(loader: pickle.Unpickler, file: io.BytesIO) -> None:
    """Apply what `append` has written. The current pass collects the sets that cannot be arranged."""
    this_pass = passes.current() or passes.Pass()
    while file.read(1):
        file.seek(-1, io.SEEK_CUR)
        objects, layouts = loader.load()
        can_write = CHECK.passes()
        for index, layout in layouts.items():
            items = objects[index]
            if not issubclass(type(items), (set, frozenset)):
                continue
            if not (can_write and layout.n_slots):
                this_pass.unarranged.append(items)
            elif not _arrange(items, layout):
                this_pass.reordered.append(items)


def take_unarranged(variables: Iterable[object] = ()) -> list[Any]:
    """Return the new sets that have lost their order to the fallback, or among `variables` to new hashes."""
    this_pass = passes.current() or passes.Pass()
    named = set(map(id, variables))
    rehashed = (items for items in this_pass.reordered if id(items) in named)
    sets = [items for items in (*this_pass.unarranged, *rehashed) if len(items) > 1]
    this_pass.unarranged.clear()
    return sets


def has_reordered(value: object) -> bool:
    """Return whether the value that was just loaded has a set of the user's whose order is lost.

    New hashes do not count in the sets that libraries keep of their own objects, whose order was arbitrary.
    """
    this_pass = passes.current() or passes.Pass()
    sets = [items for items in this_pass.reordered if len(items) > 1]
    this_pass.reordered.clear()
    if take_unarranged():
        return True
    kinds = {type(item) for items in sets for item in items}
    is_container = type(value) in (set, frozenset, list, tuple, dict, defaultdict)
    has_data = is_container and not kinds.isdisjoint({*ATOMS, tuple})
    return has_data or any(items is value for items in sets) or any(map(is_users_definition, kinds))


def _arrange(items: object, layout: Layout) -> bool:
    """Replace the table of a set. Return False instead if its hashes are not those of the layout."""
    header = _Set.from_address(id(items))
    addresses, hashes = _table_of(header)
    # Sorting both tables by their hashes pairs each item with its former slot.
    occupied = (slot for slot in compress(count(), addresses) if hashes[slot] != _REMOVED)
    sources = array("q", sorted(occupied, key=hashes.__getitem__))
    targets = array("q", sorted(range(len(layout.slots)), key=layout.hashes.__getitem__))
    expected = array("q", (layout.hashes[index] for index in targets if layout.hashes[index] != _REMOVED))
    if array("q", map(hashes.__getitem__, sources)) != expected:
        return False
    allocate = ctypes.PYFUNCTYPE(ctypes.POINTER(ctypes.c_ssize_t), ctypes.c_size_t, ctypes.c_size_t)
    table = allocate(("PyMem_Calloc", ctypes.pythonapi))(layout.n_slots, _SLOT_BYTES)
    if not table:
        raise MemoryError
    removed = ctypes.c_ssize_t.in_dll(ctypes.pythonapi, "_PySet_Dummy").value
    remaining = iter(sources)
    for index in targets:
        slot, value = layout.slots[index], layout.hashes[index]
        table[2 * slot] = removed if value == _REMOVED else addresses[next(remaining)]
        table[2 * slot + 1] = value
    former = ctypes.addressof(header.table.contents)
    # No call may come between the first two assignments, since a collection would read the set.
    header.table = ctypes.cast(table, type(header.table))
    header.mask = layout.n_slots - 1
    header.fill = len(targets)
    header.finger = layout.finger
    if former != id(items) + ctypes.sizeof(_Set):  # a small table is a part of the set itself
        ctypes.pythonapi.PyMem_Free(ctypes.c_void_p(former))
    return True


def _trial() -> None:
    """Give new sets the layouts of small and large ones, and compare both through further changes."""
    for size in (3, 40, 1000):
        saved = {*range(0, 8 * size, 8), "a", 0.5}
        saved -= set(range(0, 6 * size, 8))
        saved.pop()
        loaded = set(sorted(saved, key=repr))  # noqa: C414 - this gives it another order
        expect(_has_history(saved), True)
        expect(_arrange(loaded, _layout_of(saved)), True)
        for number in range(60):
            expect(list(loaded), list(saved))
            expect(loaded.pop(), saved.pop())
            for items in (saved, loaded):
                items.update((16 * number, str(number)))


CHECK: Final = SelfCheck("keep the order of sets", _trial)
