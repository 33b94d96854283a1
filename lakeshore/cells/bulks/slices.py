"""Serialize a large container of plain data in short steps, without remembering each of its objects.

An object is *private* if only its owner refers to it, which its reference count shows. A slice of items that
consist only of such objects is serialized in one call, and loads as a small bulk of its own. The sender only
reserves the numbers of its parts. The few other items are the foreign objects of the container's bulk.
"""

from __future__ import annotations

import collections
import copyreg
import dataclasses
import functools
import gc
import io
import marshal
import pickle
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, compress, islice, repeat
from typing import Any, Final

import xxhash

from lakeshore.cells import arrays
from lakeshore.cells.bulks.columns import STANDARD_SCALARS, have_known_zones
from lakeshore.cells.bulks.reading import Bulk, Slice, is_named_tuple
from lakeshore.cells.bulks.transfer import FOR_MARSHAL, BulkUnpickler, Loaded, load_bulk, pickler_for
from lakeshore.cells.pickling import passes, set_order
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import LONG_TEXT, LONG_TUPLE
from lakeshore.functions.self_checks import counts_references

Known = dict[int, tuple[Any, Bulk | None]]
"""The containers that have been examined, each with its bulk, by `id`."""

SLICE_ITEMS: Final = 2048
_ROOTS: Final = (list, set, dict, collections.Counter, collections.defaultdict, collections.OrderedDict)
_TEXTS: Final = frozenset({str, bytes})
_ATOMS: Final = _TEXTS | {int, float, bool, type(None)}
_LEAVES: Final = _ATOMS | STANDARD_SCALARS
_MOST_OBJECTS: Final = 100_000
_MOST_TEXT: Final = 8 << 20
_MOST_LEVELS: Final = 20
_MOST_KINDS: Final = 250
"""`columns.divide` cannot tell many more types apart."""
_FOREIGN_ITEMS: Final = 128
_FOREIGN_SHARE: Final = 0.02
"""With more foreign items than the sum of these two allows, a container is not read in slices."""


class _Level:
    """The objects at one depth of a slice. Those that contain others are `inner`."""

    def __init__(self, objects: list[Any]) -> None:
        self.objects = objects
        self._types = list(map(type, objects))
        self.kinds = set(self._types)
        self.inner = list(self.select(self.kinds - _LEAVES))
        self.classes = self.kinds - _LEAVES - FOR_MARSHAL
        self.slotted = set(filter(_has_only_slots, self.classes))

    def count_parts(self) -> int:
        """Return the number of lists, dicts and sets. An instance is counted through its ``__dict__``."""
        return sum(map(self._types.count, self.kinds & {list, dict, set}))

    def select(self, wanted: Collection[type]) -> Iterable[Any]:
        """Return the objects of these types."""
        if self.kinds.issubset(wanted):
            return self.objects
        if self.kinds.isdisjoint(wanted):
            return ()
        return compress(self.objects, map(wanted.__contains__, self._types))

    def reference_counts(self) -> list[int]:
        """Return the reference count of each inner object."""
        return list(map(sys.getrefcount, self.inner))

    def shared(self) -> Iterator[Any]:
        """Yield the objects that are not private, if their identity matters."""
        counts = self.reference_counts()
        private = _private_count()
        if max(counts, default=0) > private:
            for obj in compress(self.inner, map(private.__lt__, counts)):
                if not (type(obj) is tuple and len(obj) <= LONG_TUPLE and _ATOMS.issuperset(map(type, obj))):
                    yield obj
        yield from filter(weakref.getweakrefcount, self.select(self.classes))

    def contents(self) -> list[Any] | None:
        """Return the objects of the next level, or None if there are too many for one step."""
        of_instances = {kind for kind in self.classes if not issubclass(kind, (tuple, set))}
        built_in = list(self.select(FOR_MARSHAL)) if self.classes else self.inner
        others = list(self.select(self.classes - of_instances))
        if sum(map(len, built_in + others)) > _MOST_OBJECTS:
            return None
        if sys.version_info >= (3, 13):  # in 3.13.2, the ``__dict__`` of an instance reports no referents
            contents = list(chain(*built_in, *map(dict.values, self.select({dict}))))
        else:
            contents = gc.get_referents(*built_in)
        contents += chain(*others, map(vars, self.select(of_instances - self.slotted)))
        for kind in sorted(self.slotted, key=self._types.index):
            for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
                contents += map(getattr, self.select({kind}), repeat(name), repeat(None))
        return contents


@functools.cache
def _private_count() -> int:
    """Measure the count of a private object: its owner, the lists of its level, and what the call adds."""
    owner: list[Any] = [[]]
    (count,) = _Level(list(owner)).reference_counts()
    return count


def _has_only_slots(kind: type) -> bool:
    return not kind.__dictoffset__ and not issubclass(kind, (tuple, set))


def _parts_of(items: list[Any]) -> list[Any]:
    """Return the mutable objects in a slice."""
    parts: list[Any] = []
    while items:
        level = _Level(items)
        parts += (obj for obj in level.inner if not isinstance(obj, tuple))
        items = level.contents() or []
    return parts


def read(
    root: Any, known: Known, is_plain: Callable[[object], bool], *, keeps_order: bool = False
) -> Bulk | None:
    """Return the bulk of a container, or None if it is not suitable. `is_plain` is that of `read_bulk`."""
    if not _is_suitable(root):
        return None
    if id(root) not in known:
        known[id(root)] = root, _Slicer(root, is_plain, keeps_order).read(_items_of(root))
    _, bulk = known[id(root)]
    return bulk and dataclasses.replace(bulk)


def _is_suitable(root: Any) -> bool:
    return type(root) in _ROOTS and not getattr(root, "__dict__", None) and counts_references()


def _items_of(root: Any) -> Iterator[Any]:
    return chain(root, root.values()) if isinstance(root, dict) else iter(root)


def _empty_bulk(root: Any) -> Bulk:
    bulk = Bulk(root, len(root))
    if type(root) is collections.defaultdict:
        bulk.foreign[id(root.default_factory)] = root.default_factory
    return bulk


class _Slicer:
    def __init__(self, root: Any, is_plain: Callable[[object], bool], keeps_order: bool) -> None:
        self._bulk = _empty_bulk(root)
        self._keeps_order = keeps_order
        self._is_plain = is_plain

    def read(self, items: Iterator[Any]) -> Bulk | None:
        bulk = self._bulk
        room: float = _FOREIGN_ITEMS
        while (waiting := [list(islice(items, SLICE_ITEMS))])[0]:
            room += _FOREIGN_SHARE * SLICE_ITEMS
            while waiting:
                passes.step()
                some = waiting.pop()
                if self._add_slice(some):
                    continue
                if len(some) > 1:
                    waiting += [some[len(some) // 2 :], some[: len(some) // 2]]
                    continue
                bulk.slices.append(Slice(some, 1, depth=None))
                bulk.foreign[id(some[0])] = some[0]
                room -= 1
                if room < 0:
                    return None
        return bulk

    def _add_slice(self, items: list[Any]) -> bool:
        """Serialize items if they are small, plain and private. Return whether they are."""
        level = _Level(items)
        kinds: set[type] = set()
        sets: list[Any] = []
        has_nan = False
        has_slots = False
        n_private = 0
        n_parts = 0
        for depth in range(_MOST_LEVELS):
            may_hide_parts = set in kinds and level.classes - {set}  # `load_bulk` does not enter sets
            if may_hide_parts or len(kinds) > _MOST_KINDS or not self._accepts(level):
                break
            kinds |= level.kinds
            sets += level.select({set}) if self._keeps_order else ()
            has_slots |= bool(level.slotted)
            if float in level.kinds:  # a NaN equals nothing, so `in` finds only the very object
                has_nan |= any(nan in level.objects for nan in arrays.named_nans().values())
            if not level.inner:
                del level  # `marshal` is slower for an object that has a second reference
                classes = tuple(sorted(kinds - _ATOMS - FOR_MARSHAL, key=type.__repr__))
                value: object = items
                if has_slots:
                    value = Loaded(items, _parts_of(items))
                    n_parts = len(value.parts)
                data = self._serialize(value, classes, has_nan, sets)
                self._bulk.slices.append(Slice(data, len(items), depth, classes, n_parts, has_slots))
                self._bulk.n_private += n_private
                return True
            n_private += len(level.inner)
            n_parts += level.count_parts()
            if (contents := level.contents()) is None:
                break
            level = _Level(contents)
            del contents
        return False

    def _accepts(self, level: _Level) -> bool:
        if next(level.shared(), None) is not None:
            return False
        if not all(self._is_known(kind, level) for kind in level.kinds - _ATOMS):
            return False
        length = sum(map(len, level.select(_TEXTS)))
        if length < LONG_TEXT:
            return True
        return length <= _MOST_TEXT and max(map(len, level.select(_TEXTS))) < LONG_TEXT

    def _is_known(self, kind: type, level: _Level) -> bool:
        """Return whether a level's objects of one type need none of our reducers."""
        objects = iter(level.select({kind}))
        if kind in STANDARD_SCALARS:
            return have_known_zones(kind, objects)
        return kind in FOR_MARSHAL or kind is set or is_named_tuple(kind) or self._is_plain(next(objects))

    def _serialize(self, items: Any, classes: tuple[type, ...], has_nan: bool, sets: list[Any]) -> bytes:
        bulk = self._bulk
        if has_nan or classes:
            file = io.BytesIO()
            pickler = pickler_for(file, classes, has_named_nan=has_nan)
            pickler.dump(items)
            set_order.append(pickler, sets)
            data = file.getvalue()
        else:
            data = marshal.dumps(items)
        bulk.digest = xxhash.xxh3_128_digest(bulk.digest + data)
        bulk.kinds |= dict.fromkeys(classes, 0)
        bulk.size_bytes += len(data)
        return data


class _Digest:
    """The digest of the contents of slices."""

    def __init__(self) -> None:
        self.hash = xxhash.xxh3_128()
        self._room = 0

    def add(self, value: object, classes: tuple[type, ...] = ()) -> None:
        self._room = 8 * _MOST_TEXT
        pickler = pickler_for(self, classes)
        pickler.fast = True  # no memo, which would show which strings are shared
        pickler.dump(value)

    def write(self, data: Any) -> None:
        self._room -= memoryview(data).nbytes
        if self._room < 0:  # each item may have got the same model
            raise pickle.PicklingError("a slice no longer consists of small items")
        self.hash.update(data)


def without_data(bulk: Bulk) -> list[Slice]:
    """Return the slices of a bulk without their data."""
    return [each._replace(data=None) for each in bulk.slices]


def reread(root: Any, slices: list[Slice], shared: list[int]) -> Bulk | None:
    """Return a container's digest and foreign objects, or None if its earlier `slices` no longer fit.

    Unlike their data, the digest does not depend on reference counts. Instead, `shared` gets the `id` of each
    object that is no longer private, once for each path that leads to it. The first call must directly
    follow `read`. It adds digests to the slices, so that later calls stop at the first change.
    """
    if not _is_suitable(root):
        return None
    bulk = _empty_bulk(root)
    digest = _Digest()
    digest.add((type(root), len(root)))
    items = _items_of(root)
    for index, known in enumerate(slices):
        some = list(islice(items, known.n_items))
        if known.depth is None:
            bulk.foreign[-index] = some  # by position, since an item may be repeated
            continue
        is_first = known.data is None
        found = [] if is_first else _shared_within(some, known)
        if found is None or len(shared) > _MOST_OBJECTS:
            return None
        shared += found
        bulk.kinds |= dict.fromkeys(known.classes, 0)
        digest.add(some, known.classes)
        if is_first:
            slices[index] = known._replace(data=digest.hash.digest())
        elif known.data != digest.hash.digest():
            return None
    bulk.digest = digest.hash.digest()
    return None if list(islice(items, 1)) else bulk


def _shared_within(items: list[Any], known: Slice) -> list[int] | None:
    """Return the ids of a slice's shared objects and of all that they contain, or None if it has changed."""
    found: list[int] = []
    below: set[int] = set()
    objects: list[Any] | None = items
    for remaining in reversed(range(known.depth or 0)):
        if objects is None:
            return None
        level = _Level(objects)
        if not (level.kinds - _ATOMS - FOR_MARSHAL).issubset(known.classes):
            return None
        keys = below.union(map(id, level.shared()))
        if keys:
            shared = [obj for obj in level.inner if id(obj) in keys]
            found += (id(obj) for obj in shared if not isinstance(obj, tuple) or len(obj) > LONG_TUPLE)
            below = set(map(id, _Level(shared).contents() or ()))
        if remaining:  # the last level had only atoms, so the digest shows any other object in it
            objects = level.contents()
    return found


def reduce(bulk: Bulk, *, with_numbers: bool) -> tuple[Any, ...]:
    """Return the reduction of a result of `read`. It calls only functions that release 0.2 has too."""
    kind = type(bulk.root)
    parts = bulk.slices if with_numbers else [each._replace(n_parts=0) for each in bulk.slices]
    lists = tuple(each.data if each.depth is None else Call(getattr, (each, "root")) for each in parts)
    items = Call(list, (Call(chain, lists),))
    if issubclass(kind, dict):
        values = Call(islice, (items, bulk.length, None))
        items = Call(dict, (Call(zip, (items, values)),))
    factory = (bulk.root.default_factory,) if kind is collections.defaultdict else ()
    return Loaded, (Call(kind, (*factory, items)), [])


def reduce_slice(part: Slice) -> tuple[Any, ...]:
    """Return the reduction of serialized items, which load as `Loaded`."""
    if part.lists_parts:
        loaded = Call(load_bulk, (pickle.PickleBuffer(part.data), False, part.classes, (), 0))
        return getattr, (loaded, "root")
    is_marshaled = part.data[:1] != pickle.PROTO
    kinds = (list, tuple, dict, *part.classes)
    return load_bulk, (pickle.PickleBuffer(part.data), is_marshaled, part.classes, kinds, part.n_parts)


def load(kind: Any, slices: list[Any]) -> Loaded:
    """Load slices that have no classes, as those of arrays and in the saves of release 0.3."""
    items: list[Any] = []
    for each in slices:
        if type(each) is list:
            items += each
        elif each[:1] == pickle.PROTO:
            items += BulkUnpickler(each, ()).load()
        else:
            items += marshal.loads(each)  # noqa: S302 - a part of a pickle
    if not issubclass(kind, dict):
        return Loaded(kind(items), [])
    root = kind()
    half = len(items) // 2
    dict.update(root, zip(items[:half], items[half:], strict=True))
    return Loaded(root, [])
