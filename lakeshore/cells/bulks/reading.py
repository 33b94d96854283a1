"""Hashing a large container object by object is slow, so this module reads it a column at a time.

The digest does not depend on which of its immutable values are shared. `lakeshore.cells.bulks` defines the
terms *bulk*, *part* and *foreign*.
"""

from __future__ import annotations

import collections
import functools
import marshal
import operator
import pickle
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain, compress, count, islice, repeat
from typing import Any, Final, NamedTuple

import xxhash

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.arrays import named_nans
from lakeshore.cells.bulks.columns import (
    CONTAINERS,
    SETS,
    Contents,
    Group,
    contents_of,
    divide,
    exact_values,
    ids_of,
    is_scalar,
    kinds_in,
)
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import LONG_TUPLE

ROOTS: Final = CONTAINERS | {frozenset}
LEAST_ITEMS: Final = 200
"""A shorter container is not examined."""
_LEAST_OBJECTS: Final = 1000
_LEAST_OBJECTS_PER_SHARED: Final = 4
_BYTES_PER_PART: Final = 300
"""About the memory that numbering one part takes."""
_BATCH: Final = 1024
_MOST_GROUPS: Final = 500
_MOST_BYTES_PER_OBJECT: Final = 1024
"""With more, a Python call for each object costs little, and finds the long texts that are repeated."""
_TUPLE_HOOKS: Final = frozenset(
    {"__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__iter__", "__len__"}
)
WITHOUT_REFERENCES: Final = 2
"""The last version of `marshal` that records neither shared nor interned objects."""

Seen = dict[int, tuple[int, Any]]


class Slice(NamedTuple):
    """Consecutive items of a container. See `lakeshore.cells.bulks.slices`.

    Attributes
    ----------
    data : bytes, list or None
        The serialized items, or a list of one foreign item. A slice that is only kept to detect changes has
        None instead, which `slices.reread` replaces with a digest.
    depth : int or None
        The number of levels of containers in its items, or None for a foreign item.
    classes : tuple of type
        The types in it that `marshal` is not used for.
    n_parts : int
        The number of its mutable objects, which the loading process numbers.
    lists_parts : bool
        Whether `data` has a list of those objects too, since `load_bulk` does not look into ``__slots__``.
    """

    data: Any
    n_items: int
    depth: int | None
    classes: tuple[type, ...] = ()
    n_parts: int = 0
    lists_parts: bool = False


@dataclass(eq=False)
class Bulk:
    """A large container that has been read.

    Attributes
    ----------
    length : int
        The length that the container had.
    parts, ids : list
        Its mutable parts in the order of their numbers, and the `id` of each.
    layout : list of str
        The types of the parts, with their counts.
    kinds : dict
        The types of the container and of all containers, instances and scalars in it, each with an index.
    foreign : dict
        The other objects that are not atoms, including default factories, by `id`.
    has_named_nan : bool
        Whether it has one of the `named_nans`.
    is_shared : bool
        Whether the value that has the container also refers into it, so that it cannot be pickled separately.
    slices : list
        Its serialized items, if `lakeshore.cells.bulks.slices` has read it. It then has no parts.
    n_private : int
        The number of containers and instances in those slices.
    """

    root: Any
    length: int
    parts: list[Any] = field(default_factory=list)
    ids: list[int] = field(default_factory=list)
    layout: list[str] = field(default_factory=list)
    kinds: dict[type, int] = field(default_factory=dict)
    foreign: dict[int, Any] = field(default_factory=dict)
    digest: bytes = b""
    size_bytes: int = 0
    has_named_nan: bool = False
    has_tuples_in_sets: bool = False
    is_shared: bool = False
    slices: list[Slice] = field(default_factory=list)
    n_private: int = 0

    @property
    def outside(self) -> tuple[Any, ...]:
        """The objects that it refers to, and that need to be pickled one by one."""
        classes = (kind for kind in self.kinds if kind not in ROOTS)
        return (*classes, *self.foreign.values())

    @property
    def summary(self) -> tuple[Any, ...]:
        """What stands for the container in a digest."""
        return (self.digest, *self.outside)

    @functools.cached_property
    def positions(self) -> dict[int, int]:
        """The index of each part, by its `id`."""
        return dict(zip(self.ids, count()))


class _NoBulk(Exception):
    """The container must be read object by object."""


def read_bulk(
    root: Any, seen: Seen, numbered: Mapping[int, int], is_plain: Callable[[object], bool]
) -> Bulk | None:
    """Return the bulk of a container, or None if it is not one.

    Parameters
    ----------
    seen : dict
        `Probe.seen`. Its objects are foreign, and the parts are added to it.
    numbered : mapping
        `Table.numbers`. Its objects are foreign too.
    is_plain : callable
        Returns whether an instance is pickled as its class and its ``__dict__``.
    """
    n_seen = len(seen)
    try:
        return _Reader(root, seen, numbered, is_plain).read()
    except (_NoBulk, ValueError):
        while len(seen) > n_seen:
            seen.popitem()
        return None


class _Reader:
    def __init__(
        self, root: Any, seen: Seen, numbered: Mapping[int, int], is_plain: Callable[[object], bool]
    ) -> None:
        self._bulk = Bulk(root, len(root))
        self._seen = seen
        self._numbered = numbered
        self._is_plain = is_plain
        self._inner = set(CONTAINERS)
        self._examined = {*ATOMS, *CONTAINERS}
        self._indexes: dict[int, int] = {}
        self._n_objects = 0
        self._hash = xxhash.xxh3_128()

    def read(self) -> Bulk:
        bulk = self._bulk
        groups = [Group(type(bulk.root), [bulk.root])]
        for group in groups:
            groups += self._read_group(group)
            if len(groups) > _MOST_GROUPS:
                raise _NoBulk
        if self._n_objects < _LEAST_OBJECTS:
            raise _NoBulk
        bulk.digest = self._hash.digest()
        return bulk

    def write(self, data: bytes) -> None:
        """Add bytes to the digest; called by the pickler."""
        passes.step()
        self._bulk.size_bytes += len(data)
        if self._bulk.size_bytes > (1 + self._n_objects) * _MOST_BYTES_PER_OBJECT:
            raise _NoBulk
        self._hash.update(data)

    def _add(self, value: object) -> None:
        pickler = pickle.Pickler(self, 5)
        pickler.fast = True  # no memo, which would show which strings are shared
        pickler.dump(value)

    def _read_group(self, group: Group) -> list[Group]:
        """Read the contents of a group, and return the groups among them."""
        kinds = self._bulk.kinds
        self._add((group.kind.__name__, kinds.setdefault(group.kind, len(kinds))))
        if is_scalar(group.kind):
            self._read_scalars(group)
            return []
        if issubclass(group.kind, tuple):
            _check_tuples(group.objects)
        if group.kind in SETS and group.objects[0] is self._bulk.root and self._read_texts():
            return []
        contents = contents_of(group)
        self._n_objects += sum(map(len, contents.columns))
        self._add(contents.lengths)
        if group.kind is collections.defaultdict:
            self._add_foreign(contents.extras)
        elif any(contents.extras):
            raise _NoBulk
        if group.kind in SETS:
            self._read_sets(contents)
            return []
        return [inner for column in contents.columns for inner in self._read_column(column)]

    def _read_scalars(self, group: Group) -> None:
        values = exact_values(group.kind, group.objects)
        if values is None:
            raise _NoBulk
        self._add(values)

    def _add_foreign(self, objects: list[Any]) -> None:
        """Record foreign objects. One that every row has, such as a member of an enum, is listed once."""
        ids = ids_of(objects)
        distinct = dict(zip(ids, objects, strict=True))
        for key, obj in distinct.items():
            self._indexes.setdefault(key, len(self._indexes))
            self._bulk.foreign[key] = obj
        self._add(list(map(self._indexes.__getitem__, ids)))

    def _read_column(self, column: list[Any]) -> list[Group]:
        kinds = kinds_in(column)
        for kind in kinds:
            if kind not in self._examined:
                self._examine(next(each for each in column if type(each) is kind))
        by_type = divide(column, kinds, self._inner)
        shared = self._add_parts(by_type.groups)
        if shared:
            return self._read_without(column, shared)
        if len(by_type.foreign) == self._n_objects > 0:  # little would be gained
            raise _NoBulk
        self._add_foreign(by_type.foreign)
        self._add((by_type.codes, len(by_type.groups), len(by_type.foreign), by_type.atoms))
        if float in kinds:
            self._look_for_nans(by_type.atoms)
        return by_type.groups

    def _read_without(self, column: list[Any], shared: set[int]) -> list[Group]:
        """Read a column in which the objects with these ids are foreign, whatever their types."""
        are_shared = bytes(map(shared.__contains__, ids_of(column)))
        if len(shared) * _LEAST_OBJECTS_PER_SHARED > self._n_objects:
            raise _NoBulk
        self._add(are_shared)
        self._add_foreign(list(compress(column, are_shared)))
        return self._read_column(list(compress(column, map(operator.not_, are_shared))))

    def _examine(self, obj: object) -> None:
        kind = type(obj)
        self._examined.add(kind)
        if is_named_tuple(kind) or is_scalar(kind) or self._is_plain(obj):
            self._inner.add(kind)

    def _add_parts(self, groups: list[Group]) -> set[int]:
        """Make the mutable objects parts. If some are shared, add none and return the ids of those."""
        bulk = self._bulk
        mutable = [group for group in groups if group.is_mutable]
        objects = list(chain.from_iterable(group.objects for group in mutable))
        passes.step(len(objects) * _BYTES_PER_PART)
        ids = ids_of(objects)
        new = dict.fromkeys(ids, (0, bulk))
        known = (self._numbered, self._seen, bulk.foreign)
        if len(new) < len(ids) or not all(new.keys().isdisjoint(each.keys()) for each in known):
            return self._shared_among(ids)
        self._seen.update(new)
        bulk.parts += objects
        bulk.ids += ids
        bulk.layout += [f"{group.kind.__name__}*{len(group.objects)}" for group in mutable]
        return set()

    def _shared_among(self, ids: list[int]) -> set[int]:
        """Return the ids that are repeated, or that something outside of the bulk has too."""
        counts = collections.Counter(ids)
        shared = set(compress(counts, map((1).__lt__, counts.values())))
        for known in (self._numbered, self._seen, self._bulk.foreign):
            shared.update(filter(known.__contains__, counts))
        if not shared.isdisjoint(self._bulk.ids):  # it is already a part
            raise _NoBulk
        return shared

    def _look_for_nans(self, atoms: list[Any]) -> None:
        # A NaN equals nothing, so `in` finds only the very object.
        self._bulk.has_named_nan |= any(nan in atoms for nan in named_nans().values())

    def _read_texts(self) -> bool:
        """Read a container that is a set of strings, or else return False.

        The items of a set are scattered in memory. All steps for a batch find them in the processor's cache.
        """
        bulk = self._bulk
        total = 0
        size_bytes = 0
        items = iter(bulk.root)
        while batch := list(islice(items, _BATCH)):
            if set(map(type, batch)) != {str}:
                return False
            encoded = list(map(str.encode, batch))
            total += sum(map(xxhash.xxh3_64_intdigest, encoded))
            size_bytes += sum(map(len, encoded))
        self._n_objects += bulk.length
        self._add((bulk.length, total))
        bulk.size_bytes += size_bytes
        return True

    def _read_sets(self, contents: Contents) -> None:
        """Add the sum of the hashes of each set's items, since their order differs between processes."""
        (items,) = contents.columns
        kinds = set(map(type, items))
        self._check_set_items(items, kinds)
        encoded: Iterable[bytes]
        if kinds == {str}:
            encoded = map(str.encode, items)
        else:
            encoded = map(marshal.dumps, items, repeat(WITHOUT_REFERENCES))
        hashes = map(xxhash.xxh3_64_intdigest, encoded)
        sums = list(map(sum, map(islice, repeat(hashes), contents.lengths)))
        self._add((kinds == {str}, sums))
        self._bulk.size_bytes += _estimated_bytes(items)

    def _check_set_items(self, items: list[Any], kinds: Collection[type]) -> None:
        """Raise unless the items are atoms, or tuples of them."""
        if float in kinds:
            self._look_for_nans(items)
        if ATOMS.issuperset(kinds):
            return
        by_type = divide(items, kinds, {tuple})
        if by_type.foreign:
            raise _NoBulk
        (tuples,) = by_type.groups
        self._bulk.has_tuples_in_sets = True
        _check_tuples(tuples.objects)
        inner = list(chain.from_iterable(tuples.objects))
        self._check_set_items(inner, set(map(type, inner)))


def _estimated_bytes(items: list[Any]) -> int:
    """Return about the size of the pickle of a set's items, from a sample."""
    step = 1 + len(items) // _LEAST_OBJECTS
    return len(pickle.dumps(items[::step], 5)) * step


def _check_tuples(tuples: list[Any]) -> None:
    """Raise if long tuples are repeated, since their items would be listed once for each reference."""
    are_long = sum(map(len, tuples)) > LONG_TUPLE * len(tuples)
    if are_long and len(set(map(id, tuples))) < len(tuples):
        raise _NoBulk


def is_named_tuple(kind: type) -> bool:
    """Return whether a class is a named tuple that is pickled as its items."""
    attributes = vars(kind)
    return kind.__bases__ == (tuple,) and "_fields" in attributes and _TUPLE_HOOKS.isdisjoint(attributes)
