"""Detect which objects of a table have changed, and build updates for their copies in the other process."""

from __future__ import annotations

import collections
import copy
import warnings
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

import xxhash

from lakeshore.analysis.lazy_imports import is_lazy
from lakeshore.base import panics
from lakeshore.base.graphs import reached_from
from lakeshore.cells import arrays
from lakeshore.cells.arrays import Anchors
from lakeshore.cells.bulks.watching import Batch, batches_of
from lakeshore.cells.pickling.picklers import Hasher, Probe
from lakeshore.cells.pickling.reducers import REDUCERS
from lakeshore.cells.pickling.states import Differ, State, can_change, is_same
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.updates import Update

_UNREAD: Final = b""
"""The content of an object that is known to differ from its copy, so that reading it is not needed."""
LEAST_REUSED: Final = 1000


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
    outdated : collection of int
        The objects whose copies are already outdated. They count as changed once they are passed to `resend`.
    """

    def __init__(self, table: Table, *, portable: bool = False, outdated: Collection[int] = ()) -> None:
        self._differ = Differ(table, portable=portable)
        self._outdated = frozenset(outdated)
        self._changed: dict[int, Update | None] = {}
        self._lost: list[int] = []
        self._before: dict[int, State] = {}
        self._batches: list[Batch] = []
        numbers: Iterable[int] = range(len(table.objects))
        if not portable:
            for bulk in table.bulks:
                self._batches += batches_of(table.objects, bulk)
            containers = {bulk.start for bulk in table.bulks}
            numbers = (n for n in table.without_parts() if n not in containers)
        with warnings.catch_warnings(action="ignore"):
            for n in self._outdated:
                self._before[n] = self._unread_state(table.objects[n])
            for n in numbers:
                obj = table.objects[n]
                # Number 0 is the namespace, which is compared by name.
                # A lazy import is constant, but its pickle lists the members that are pending at the time.
                if n > 0 and n not in self._outdated and can_change(obj) and not is_lazy(obj):
                    self._before[n] = self._differ.state(obj)

    def fork(self, table: Table) -> Watch:
        """Return a watch for a fork of the table, which can be asked for changes while this one goes on."""
        watch = copy.copy(self)
        watch._differ = copy.copy(self._differ)
        watch._differ.table = table
        watch._before = dict(self._before)
        watch._changed = dict(self._changed)
        watch._lost = list(self._lost)
        return watch

    def note_replaced(self, numbers: Iterable[int]) -> None:
        """Record that these objects have changed, although only copies of them show that."""
        self._changed.update(dict.fromkeys(numbers))

    def changes(self, table: Table | None = None) -> Changes:
        """Compare the snapshot with the current objects, or with the same numbers in another `table`."""
        own = self._differ.table
        if table is None:
            table = own
        self._differ = Differ(table, portable=self._differ.portable)
        with warnings.catch_warnings(action="ignore"):
            for batch in self._batches:
                self._compare(batch)
            for n, before in self._before.items():
                obj = table.objects[n]
                is_shared = table is not own and obj is own.objects[n]  # such as a module
                if is_shared or n in self._outdated:
                    continue
                now = self._differ.state(obj)
                if not is_same(before.content, now.content):
                    self._note(n, now)
            differing = {*self._changed, *self._lost, *self._outdated}
            arrays.note_unchanged(table.objects[n] for n in self._before.keys() - differing)
            return self._with_holders()

    def _compare(self, batch: Batch) -> None:
        """Note the changes to the parts of a bulk. Packing finds those that can no longer be pickled."""
        table = self._differ.table
        unread = _unread_part(batch.kind)
        is_plain = batch.kind in (list, dict, set) or batch.kind in table.ordinary
        for n in batch.changed():
            obj = table.objects[n]
            if not is_plain or type(obj) is not batch.kind or n in self._before:
                self._before.setdefault(n, unread)
            elif batch.kind is dict and (items := batch.assigned_items(n)):
                self._changed[n] = dict.update, obj, items
            else:
                self._changed[n] = self._differ.update(obj, unread, unread)

    def resend(self, numbers: Iterable[int], rebuilt: Collection[int]) -> Changes:
        """Return the result of `changes` with updates for these outdated objects.

        Those that are `rebuilt` already differed from their copies in their form.
        """
        with warnings.catch_warnings(action="ignore"):
            for n in numbers:
                if n in rebuilt:
                    self._before[n] = State(_UNREAD, form=object())
                self._note(n, self._unread_state(self._differ.table.objects[n]))
            return self._with_holders()

    def _unread_state(self, obj: object) -> State:
        try:
            return State(_UNREAD, self._differ.form(obj))
        except panics.or_errors():  # a user's object may raise anything when pickled
            return State(None)

    def _note(self, number: int, now: State) -> None:
        if now.content is None:
            self._lost.append(number)
        else:
            obj = self._differ.table.objects[number]
            self._changed[number] = self._differ.update(obj, self._before[number], now)

    def _with_holders(self) -> Changes:
        self._add_holders()
        objects = self._differ.table.objects
        in_place = {n: update for n, update in self._changed.items() if update is not None}
        order = in_update_order({n: objects[n] for n in in_place})
        replaced = sorted(self._changed.keys() - in_place.keys())
        return Changes([in_place[n] for n in order], replaced, list(self._lost))

    def _add_holders(self) -> None:
        """Add the objects that refer to a replaced object, and remove replaced objects from the table."""
        differ = self._differ
        table = differ.table
        replaced = {n for n, update in self._changed.items() if update is None}
        todo = [n for n in replaced if id(table.objects[n]) in table.numbers]
        if not todo:
            return
        holders = self.holders()
        while todo:
            number = todo.pop()
            obj = table.objects[number]
            table.numbers.pop(id(obj), None)
            if arrays.has_views(obj):  # its views can no longer refer to it
                differ.anchors = table.anchors()
            for n in holders[number] - replaced - set(self._lost):
                holder = table.objects[n]
                before = self._before.get(n) or _unread_part(type(holder))
                self._changed[n] = differ.update(holder, before, differ.state(holder))
                if self._changed[n] is None:
                    replaced.add(n)
                    todo.append(n)

    def holders(self) -> dict[int, set[int]]:
        """Map each object's number to the numbers of the objects that refer to it directly."""
        holders: dict[int, set[int]] = collections.defaultdict(set)
        for n in set(self._before).union(*(batch.numbers for batch in self._batches)):
            for part in self._differ.parts(self._differ.table.objects[n]):
                holders[part].add(n)
        return holders


def _unread_part(kind: type) -> State:
    """Return the former state of an object of a bulk that had this type."""
    return State(_UNREAD, None if kind is collections.OrderedDict else kind)


def in_update_order(objects: Mapping[int, object]) -> list[int]:
    """Return the numbers of these objects in the order in which to update them."""
    # Update arrays first, since they have no parts. Parts usually have higher numbers than their owner.
    return sorted(objects, key=lambda n: (not arrays.has_views(objects[n]), -n))


def names_holding(numbers: Collection[int], variables: Mapping[str, Any], table: Table) -> list[str]:
    """Return the names of the variables that contain one of the numbered objects, at any depth."""
    if not numbers:
        return []
    found = reached_from(numbers, Watch(table).holders().get)
    differ = Differ(table)
    return [name for name, value in variables.items() if differ.numbers_in(value) & found]


class NoHash:
    """Ignores the bytes, for a probe that only finds the size and the parts of a value."""

    def update(self, data: object, /) -> None:
        """Do nothing."""

    def digest(self) -> bytes:
        """Return no bytes."""
        return b""


class PartsProbe(Probe):
    """Finds the parts of a value and about its size, without reading the values of `earlier` probes again.

    A figure has thousands of objects, and each of its axes leads to all of them.
    """

    def __init__(self, table: Table, anchors: Anchors, earlier: Iterable[Probe]) -> None:
        super().__init__(table, anchors, hasher=NoHash())
        large = (each for each in earlier if not each.bulks)
        # A reducer may treat a variable's value differently from a part.
        self._earlier = {id(each.root): each for each in large if not REDUCERS.for_class(type(each.root))}

    def reducer_override(self, obj: Any) -> Any:
        """Take over the findings for the value of an earlier probe."""
        other = self._earlier.pop(id(obj), None) if self._earlier and not self.bulks else None
        if other is None:
            return super().reducer_override(obj)
        self.seen |= other.seen
        self.arrays += other.arrays
        self.numbered |= other.numbered
        self.codes |= other.codes
        self.modules |= other.modules
        self.used |= other.used
        self.files |= other.files
        self.by_value |= other.by_value
        self.left_behind |= other.left_behind
        self._hash.count(other.size)
        self._earlier = {}  # they may overlap with this one, so that their sizes would count twice
        return tuple, ()


def fast_hash() -> Hasher:
    """Return a hasher that notices changes at the speed of the memory. It does not resist an attacker."""
    return xxhash.xxh3_128()


def try_to_read(reader: Probe, value: object) -> bool:
    """Probe a value without showing warnings, and return whether it can be pickled."""
    with warnings.catch_warnings(action="ignore"):
        return reader.try_dump(value)


def fast_digest(value: object, namespace: dict[str, Any]) -> bytes | None:
    """Return a digest of a value with `fast_hash`, or None if the value cannot be pickled."""
    reader = Probe(Table(namespace), Anchors(), hasher=fast_hash())
    return reader.digest if try_to_read(reader, value) else None
