"""Save long arrays of immutable objects, such as the strings of pandas 2, without reading them each time.

An array holds addresses. While the objects are kept alive, the same addresses mean the same content.
"""

from __future__ import annotations

import datetime
import decimal
import functools
import importlib
import pickle
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import xxhash

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import arrays
from lakeshore.cells.bulks.slices import SLICE_ITEMS
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.deferred import Deferred, Token, load_once
from lakeshore.cells.pickling.reductions import Call
from lakeshore.functions.columns import load_atoms, reduce_atoms
from lakeshore.kernel.saving.features import SCALARS

_IMMUTABLE: Final = ATOMS | {datetime.date, datetime.timedelta, decimal.Decimal}
_RUN_ITEMS: Final = 1 << 17
_RUN_BYTES: Final = 16 << 20


@dataclass(eq=False)
class _Run(Token):
    """Consecutive items of an array. It keeps the distinct `objects` alive for as long as the `owner` is."""

    objects: list[Any]
    size_bytes: int
    owner: object = None


_runs: weakref.WeakValueDictionary[bytes, _Run] = weakref.WeakValueDictionary()
"""The runs that the store knows, by the digest of their addresses."""


def reduce_objects(array: Any, _: object, known: dict[Any, Any]) -> Any:
    """Return the reduction of a long array of immutable objects, or None for any other array."""
    if type(array).__name__ != "ndarray" or array.dtype != object or array.size < SLICE_ITEMS:
        return None
    if id(array) not in known:
        known[id(array)] = array, _buffers_of(array)
    _, buffers = known[id(array)]
    if buffers is None:
        return None
    loaded = Call(load_objects, (array.shape, tuple(buffers)))
    # Views of the array refer to its items by their places in memory.
    return (importlib.import_module("numpy").asfortranarray, (loaded,)) if array.flags.fnc else tuple(loaded)


def _buffers_of(array: Any) -> list[pickle.PickleBuffer] | None:
    # The rows of a table's block are its columns, which change separately.
    width = array.shape[-1] if array.shape[-1] >= SLICE_ITEMS else array.size
    lines = array.reshape(-1, width)
    waiting = [line[start : start + _RUN_ITEMS] for line in lines for start in range(0, width, _RUN_ITEMS)]
    buffers = []
    while waiting:
        passes.step()
        items = waiting.pop()
        digest, run = _run_of(items, array.base)
        if run is None:
            return None
        if run.size_bytes > _RUN_BYTES and len(items) > 1:
            waiting += [items[: len(items) // 2], items[len(items) // 2 :]]
            continue
        make = functools.partial(_pickled, items, digest)
        buffers.append(pickle.PickleBuffer(Deferred(make, run.size_bytes, run)))
    return buffers[::-1]


def _digest_of(items: Any) -> bytes:
    return xxhash.xxh3_128_digest(items.tobytes())


def _run_of(items: Any, base: Any) -> tuple[bytes, _Run | None]:
    digest = _digest_of(items)
    run = _runs.get(digest)
    if run is not None and run.objects:
        return digest, run
    items = items.copy()  # another thread may be changing them
    digest = _digest_of(items)
    objects = list(dict(zip(map(id, items), items, strict=True)).values())
    if not all(map(SCALARS.for_class, set(map(type, objects)) - _IMMUTABLE)):
        return digest, None
    run = _Run([], len(items) + sum(len(each) for each in objects if type(each) in (str, bytes)))
    # A weak reference would make `resize` fail, which it does anyway for an array that has a view.
    if arrays.is_any_array(base):
        run.objects = objects
        run.owner = weakref.ref(base, lambda _: objects.clear())
        _runs[digest] = run
    return digest, run


def _pickled(items: Any, digest: bytes) -> Iterator[Any]:
    items = items.copy()
    if _digest_of(items) != digest:  # another thread has changed them, so these are not the run's bytes
        _runs.pop(digest, None)
    _, (data,) = reduce_atoms(items.tolist())
    yield data


def load_objects(shape: tuple[int, ...], buffers: tuple[Any, ...]) -> Any:
    """Load an array. Equal runs of different arrays get the same objects."""
    items = chain.from_iterable(load_once(load_atoms, data) for data in buffers)
    return importlib.import_module("numpy").fromiter(items, object).reshape(shape)
