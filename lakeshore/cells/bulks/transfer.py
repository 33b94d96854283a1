"""Serialize a bulk in one call, within the pickle of the value that has it."""

from __future__ import annotations

import collections
import io
import marshal
import operator
import pickle
from itertools import compress
from typing import Any, Final, NamedTuple

from lakeshore.cells.arrays import named_nans
from lakeshore.cells.bulks.columns import SETS, Group, contents_of, divide, ids_of, is_scalar, kinds_in
from lakeshore.cells.bulks.reading import Bulk
from lakeshore.cells.pickling import passes, set_order
from lakeshore.functions import windows

_MARSHAL_VERSION: Final = 4
FOR_MARSHAL: Final = frozenset({list, tuple, dict})
"""`marshal` writes these three times as fast as `pickle`, since it records only shared objects."""


class Loaded(NamedTuple):
    """A container that was loaded as a bulk, and its parts in the order of their numbers."""

    root: Any
    parts: list[Any]


def reduce_bulk(bulk: Bulk) -> tuple[Any, ...]:
    """Return the reduction of a bulk, which loads as `Loaded`."""
    passes.step(2 * bulk.size_bytes)
    outside = tuple({id(obj): obj for obj in bulk.outside}.values())
    is_marshaled = FOR_MARSHAL.issuperset(bulk.kinds) and not outside and not bulk.has_named_nan
    data = marshal.dumps(bulk.root, _MARSHAL_VERSION) if is_marshaled else _pickled(bulk, outside)
    return load_bulk, (pickle.PickleBuffer(data), is_marshaled, outside, tuple(bulk.kinds), len(bulk.parts))


class _NanPickler(pickle.Pickler):
    """Keeps the identity of the `named_nans`, at the cost of a call for each object."""

    def __init__(self, file: io.BytesIO, protocol: int) -> None:
        super().__init__(file, protocol)
        self._modules = {id(nan): module for module, nan in named_nans().items()}

    def persistent_id(self, obj: object) -> str | None:
        """Return the module of a named NaN."""
        return self._modules.get(id(obj))


def pickler_for(file: Any, outside: tuple[Any, ...], *, has_named_nan: bool = False) -> pickle.Pickler:
    """Return a pickler whose output a `BulkUnpickler` loads."""
    make = _NanPickler if has_named_nan else pickle.Pickler
    pickler = make(file, 5)
    # The pickler refers to the objects outside by their indexes, as if it had already written them.
    pickler.memo = {id(obj): (index, obj) for index, obj in enumerate(outside)}
    return pickler


def _pickled(bulk: Bulk, outside: tuple[Any, ...]) -> bytes:
    file = io.BytesIO()
    pickler = pickler_for(file, outside, has_named_nan=bulk.has_named_nan)
    # The memo takes most of the time, and the atoms in one set are all different.
    pickler.fast = len(bulk.kinds) == 1 and type(bulk.root) in SETS and not bulk.has_tuples_in_sets
    pickler.dump(bulk.root)
    return file.getvalue()


class BulkUnpickler(windows.Unpickler):
    """Loads a pickle that refers to the `named_nans`, and to objects `outside` by their indexes."""

    def __init__(self, data: Any, outside: tuple[Any, ...]) -> None:
        # Assigning to `memo` has no effect in the C unpickler, so these instructions fill it.
        remember = pickle.NONE + pickle.BINPERSID + pickle.MEMOIZE + pickle.POP
        self.file = io.BytesIO(remember * len(outside) + data)
        super().__init__(self.file)
        self._outside = iter(outside)

    def persistent_load(self, module: str | None) -> Any:
        """Return the next object outside, or a named NaN."""
        if module is None:
            return next(self._outside)
        return __import__(module).nan


def load_bulk(
    data: Any, is_marshaled: bool, outside: tuple[Any, ...], kinds: tuple[type, ...], n_parts: int
) -> Loaded:
    """Load the result of `reduce_bulk`."""
    if is_marshaled:
        root = marshal.loads(data)  # noqa: S302 - it is a part of a pickle, which is trusted
    else:
        loader = BulkUnpickler(data, outside)
        root = loader.load()
        set_order.restore(loader, loader.file)
    inner = {kind for kind in kinds if not is_scalar(kind)}
    # A foreign object has the type of a part if it is shared, or is loaded as another type than it had.
    disguised = {id(obj) for obj in outside if type(obj) in inner}
    parts: list[Any] = []
    todo = collections.deque([Group(type(root), [root])])
    while todo and len(parts) < n_parts:
        group = todo.popleft()
        if group.kind in SETS:
            continue
        for column in contents_of(group).columns:
            if disguised:
                are_foreign = map(disguised.__contains__, ids_of(column))
                column = list(compress(column, map(operator.not_, are_foreign)))
            for found in divide(column, kinds_in(column), inner).groups:
                todo.append(found)
                if found.is_mutable:
                    parts += found.objects
    if len(parts) != n_parts:
        raise pickle.UnpicklingError("a large container was changed while it was being pickled")
    return Loaded(root, parts)
