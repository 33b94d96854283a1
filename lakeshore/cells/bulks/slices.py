"""Serialize a large container of plain data in short steps, without remembering each of its objects.

An object needs no number if nothing else refers to it, which its reference count shows. A slice of items that
consist only of such objects is marshaled. The few other items are the foreign objects of the bulk.
"""

from __future__ import annotations

import collections
import dataclasses
import gc
import importlib
import io
import marshal
import pickle
import sys
from collections.abc import Iterable, Iterator
from itertools import chain, compress, islice
from typing import Any, Final

import xxhash

from lakeshore.analysis.modules import loaded_class
from lakeshore.cells.bulks.reading import Bulk
from lakeshore.cells.bulks.transfer import BulkUnpickler, Loaded, NanPickler
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import named_nans

_Known = dict[int, tuple[Any, Bulk | None]]

_ROOTS: Final = (list, set, dict, collections.Counter)
_CONTAINERS: Final = frozenset({list, dict, tuple})
_TEXTS: Final = frozenset({str, bytes})
_PLAIN: Final = _CONTAINERS | _TEXTS | {int, float, bool, type(None)}
_SLICE_ITEMS: Final = 2048
_MOST_OBJECTS: Final = 100_000
_MOST_TEXT: Final = 8 << 20
_MOST_LEVELS: Final = 20
_FOREIGN_ITEMS: Final = 128
_FOREIGN_SHARE: Final = 0.02
"""With more foreign items than the sum of these two allows, a container is not read in slices."""


def read(root: Any, known: _Known) -> Bulk | None:
    """Return the bulk of a container, or None if it is not suitable. `known` has the earlier results."""
    if type(root) not in _ROOTS or getattr(root, "__dict__", None):
        return None
    return _read_once(root, chain(root, root.values()) if isinstance(root, dict) else iter(root), known)


def _read_once(root: Any, items: Iterator[Any], known: _Known) -> Bulk | None:
    if id(root) not in known:
        known[id(root)] = root, _read(root, items)
    _, bulk = known[id(root)]
    return bulk and dataclasses.replace(bulk)


def _read(root: Any, items: Iterator[Any]) -> Bulk | None:
    bulk = Bulk(root, len(root))
    digest = xxhash.xxh3_128()
    # The views of an array share its items without a reference of their own.
    n_levels = _MOST_LEVELS if type(root) in _ROOTS else 1
    n_foreign = 0
    n_read = 0
    while (waiting := [list(islice(items, _SLICE_ITEMS))])[0]:
        n_read += _SLICE_ITEMS
        while waiting:
            passes.step()
            some = waiting.pop()
            data = _serialized(some, n_levels)
            if data is not None:
                bulk.slices.append(data)
                bulk.size_bytes += len(data)
                digest.update(data)
            elif len(some) > 1:
                waiting += [some[len(some) // 2 :], some[: len(some) // 2]]
            else:
                bulk.slices.append(some)
                bulk.foreign[id(some[0])] = some[0]
                n_foreign += 1
                if n_foreign > _FOREIGN_ITEMS + _FOREIGN_SHARE * n_read:
                    return None
    bulk.digest = digest.digest()
    return bulk


def _serialized(items: list[Any], n_levels: int) -> bytes | None:
    """Return None unless items are small plain data, whose containers have only their owner's reference."""
    level = items
    has_nan = False
    references = 4  # the owner, `level`, `inner` and the argument of `getrefcount`
    for _ in range(n_levels):
        types = list(map(type, level))
        kinds = set(types)
        if not kinds <= _PLAIN:
            return None
        has_nan |= float in kinds and any(nan in level for nan in named_nans().values())
        if sum(map(len, _select(_TEXTS, level, types, kinds))) > _MOST_TEXT:
            return None
        if not kinds & _CONTAINERS:
            level = inner = []  # `marshal` is slower for an object that has a second reference
            return _with_nans(items) if has_nan else marshal.dumps(items)
        inner = list(_select(_CONTAINERS, level, types, kinds))
        if max(map(sys.getrefcount, inner)) > references or sum(map(len, inner)) > _MOST_OBJECTS:
            return None
        level = gc.get_referents(*inner)
    return None


def _select(wanted: frozenset[type], items: list[Any], types: list[type], kinds: set[type]) -> Iterable[Any]:
    """Return the items of the `wanted` types. `types` has the type of each item, and `kinds` is their set."""
    if kinds <= wanted:
        return items
    if kinds.isdisjoint(wanted):
        return ()
    return compress(items, map(wanted.__contains__, types))


def _with_nans(items: list[Any]) -> bytes:
    file = io.BytesIO()
    NanPickler(file, 5).dump(items)
    return file.getvalue()


def reduce_array(array: Any, known: _Known) -> tuple[Any, ...] | None:
    """Return the reduction of a large NumPy array of plain objects, or None for any other object."""
    is_plain = type(array) is loaded_class("numpy", "ndarray")
    if not is_plain or array.dtype != object or array.size < _SLICE_ITEMS:
        return None
    bulk = _read_once(array, array.flat, known)
    if bulk is None or bulk.foreign:  # those may lead back to the array
        return None
    return load_array, (array.shape, list(map(pickle.PickleBuffer, bulk.slices)))


def load_array(shape: tuple[int, ...], slices: list[Any]) -> Any:
    """Load the result of `reduce_array`."""
    return importlib.import_module("numpy").fromiter(load(list, slices).root, object).reshape(shape)


def reduce(bulk: Bulk) -> tuple[Any, ...]:
    """Return the reduction of a result of `read`, which loads as `Loaded`."""
    slices = [pickle.PickleBuffer(each) if type(each) is bytes else each for each in bulk.slices]
    return load, (type(bulk.root), slices)


def load(kind: Any, slices: list[Any]) -> Loaded:
    """Load the result of `reduce`."""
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
