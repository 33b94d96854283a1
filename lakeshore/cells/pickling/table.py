"""`Table`: the objects that the kernel and the job both have, to which a pickle can refer by number."""

from __future__ import annotations

import contextlib
import copy
import datetime
import decimal
import enum
import fractions
import functools
import pathlib
import pickle
import re
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.start_up import collector_paused
from lakeshore.cells import arrays
from lakeshore.cells.opened import writers
from lakeshore.cells.pickling import passes
from lakeshore.functions.markers import Place, places_of_texts

LONG_TEXT: Final = 64 * 1024
"""Strings and bytes of at least this length are numbered too, so that they are sent only once."""
LONG_TUPLE: Final = 64
"""So are tuples with more items than this."""
MISSING: Final = object()
"""The placeholder for an object whose variable could not be loaded, or that was sent in a slice."""

_CONSTANT: Final = (
    tuple, frozenset, range, slice, datetime.date, datetime.time, datetime.timedelta, datetime.tzinfo,
    decimal.Decimal, fractions.Fraction, pathlib.PurePath, re.Pattern, enum.Enum, types.CodeType,
    types.MethodType, types.BuiltinFunctionType, types.MappingProxyType, pickle.PickleBuffer, weakref.ref,
    staticmethod, classmethod, property,
)  # fmt: skip


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Pause the garbage collector, which would repeatedly scan all objects of large variables.

    No cell may run in the block, because the memory of a device is examined only once in it.
    """
    with collector_paused(), passes.one_pass():
        yield


class Table:
    """Numbered objects; number 0 is the namespace of the cell.

    Attributes
    ----------
    objects : list
        The objects, indexed by number.
    numbers : dict
        The number of each object, by its `id`.
    bulks : list of range
        The numbers of each bulk: that of the container, and then those of its parts.
    failures : list of (range, str)
        For each value that has failed to load, the numbers of its objects and the reason.
    summaries : dict
        The `Bulk.summary` of each bulk without parts at the time that it was packed, by number.
    is_for_call : bool
        Whether the digest identifies a call. Schedules store such digests, so the functions and instances
        of the user's modules count by their names.
    is_for_any_folder : bool
        Whether the other process may have another working directory, as the worker of a call may.
    is_for_ranks : bool
        Whether each rank must keep what its own import of an editable package computes, such as its device.
    guessed_modules : set of str
        Those that a cell gets only on a guess, and therefore without the places that may be credentials.
    is_for_one_pass : bool
        Whether a reducer may add a view to `unshared` instead of copying an array.
    shares_files : bool
        Whether the other process is on this machine, so that a memory map can be sent as a file name.
    hands_over_keys : bool
        Whether it can read a private file of this user, so that no credential needs to be stored.
    ordinary : set of type
        The user's classes whose only instance state is the ``__dict__``. They take a faster path.
    slotted : dict
        The same for those whose only state is in ``__slots__``, each with the names of its slots.
    sliced : dict or None
        If this process will get no updates, the containers that `bulks.slices` has examined, by `id`.
    self_pickled : dict or None
        If the table serves only one pass, the objects that are known to need no reducer of ours, by `id`.
    unshared : dict
        The arrays that get their own memory when they are loaded, although they share it here, by `id`.
    may_write : callable
        Returns whether the instances of a class may be `writers`.
    reduce_map : callable or None
        Pickles the arrays of memory maps instead.
    reduce_live : callable or None
        For a snapshot, returns the reduction of an object that only a resuming job can rebuild, or None.
    reduce_class : callable or None
        For a submitted cell, returns the reduction of a class in one of the job's own modules, or None.
    copy_class : callable or None
        For a job's value, which takes the user's code along, returns the reduction of a class or a sentinel.
        It receives that, and a function that returns the usual reduction.
    omitted : dict
        The objects that are pickled as a text, by `id`.
    refine : callable or None
        For a save or a snapshot, `Structures.refine`. Sets then keep their order too.
    """

    def __init__(self, namespace: dict[str, Any], *, shares_files: bool = True) -> None:
        self.namespace = namespace
        self.shares_files = self.hands_over_keys = shares_files
        self.objects: list[Any] = []
        self.numbers: dict[int, int] = {}
        self.bulks: list[range] = []
        self.failures: list[tuple[range, str]] = []
        self.summaries: dict[int, tuple[Any, ...]] = {}
        self.is_for_call = False
        self.is_for_any_folder = False
        self.is_for_ranks = False
        self.guessed_modules: set[str] = set()
        self.is_for_one_pass = False
        self.ordinary: set[type] = set()
        self.slotted: dict[type, list[str]] = {}
        self.reduce_map: Callable[[object], Any] | None = None
        self.reduce_live: Callable[[object], Any] | None = None
        self.reduce_class: Callable[[type], Any] | None = None
        self.copy_class: Callable[[Any, Callable[[], Any]], Any] | None = None
        self.omitted: dict[int, object] = {}
        self.refine: Callable[[Any, Any, Any], Any] | None = None
        self.sliced: dict[int, Any] | None = None
        self.self_pickled: dict[int, object] | None = None
        self.unshared: dict[int, object] = {}
        self.may_write: Callable[[Any], bool] = functools.cache(writers.may_write)
        self._constant: dict[type, bool] = {}
        self._dicts: dict[type, dict[int, str]] = {}
        self._globals: dict[str, dict[int, str]] = {}
        self.add(namespace)

    def add(self, obj: object) -> None:
        """Give an object the next number."""
        if obj is not MISSING:
            self.numbers.setdefault(id(obj), len(self.objects))
        self.objects.append(obj)

    def add_bulk(self, root: object, parts: list[Any], ids: Iterable[int]) -> None:
        """Number a bulk's container and its parts, which have these `ids`."""
        first = len(self.objects)
        self.add(root)
        self.objects += parts
        self.numbers.update(zip(ids, count(first + 1)))
        self.bulks.append(range(first, len(self.objects)))

    def numbers_of(self, objects: Iterable[object]) -> list[int]:
        """Return the numbers of those of the objects that have one."""
        return [self.numbers[key] for key in map(id, objects) if key in self.numbers]

    def without_parts(self) -> Iterator[int]:
        """Return the numbers of all objects but the parts of bulks, of which there may be millions."""
        starts = [0, *(bulk.stop for bulk in self.bulks)]
        stops = [*(bulk.start + 1 for bulk in self.bulks), len(self.objects)]
        return chain.from_iterable(map(range, starts, stops))

    def fork(self, reduce_live: Callable[[object], Any] | None = None) -> Table:
        """Return a table of the same objects, which can gain and lose objects without affecting this one."""
        table = copy.copy(self)
        table.objects = list(self.objects)
        table.numbers = dict(self.numbers)
        table.bulks = list(self.bulks)
        table.summaries = {}
        table.reduce_live = reduce_live
        table._globals = {}  # the cell may have imported more, or assigned to a module
        return table

    def for_one_pass(self, sliced: dict[int, Any] | None = None) -> Table:
        """Return a table that shares this one's objects, and that is dropped before any cell runs."""
        table = copy.copy(self)
        table.is_for_one_pass = True
        table.sliced = sliced
        table.unshared = {}
        return table

    @property
    def is_for_save(self) -> bool:
        """Whether the table serves a save of a whole kernel."""
        return self.sliced is not None and self.reduce_live is not None

    def truncate(self, length: int) -> None:
        """Forget the objects that were added since the table had this length."""
        if length == len(self.objects):
            return
        del self.objects[length:]
        self.bulks = [bulk for bulk in self.bulks if bulk.stop <= length]
        self.summaries = {}
        self.numbers = {key: number for key, number in self.numbers.items() if number < length}

    @functools.cached_property
    def text_markers(self) -> dict[object, Place]:
        """The places of the strings that libraries compare with ``is``."""
        return {place.read(): place for place in places_of_texts()}

    def anchors(self) -> arrays.Anchors:
        """Return the numbered arrays that other arrays may be views of, with the devices' current data."""
        numbers = self.without_parts() if self.bulks else self.numbers.values()
        candidates = filter(arrays.has_views, map(self.objects.__getitem__, numbers))
        found = [array for array in candidates if id(array) in self.numbers]
        for array in found:
            arrays.leave_freed_memory(array)
        anchors = arrays.Anchors(found)
        if found:
            for tensors in arrays.TENSORS.active():
                tensors.read_devices(map(arrays.address_of, anchors))
        return anchors

    def is_constant(self, kind: type) -> bool:
        """Return whether instances of a type are immutable, so that nothing depends on their identity."""
        known = self._constant.get(kind)
        if known is None:
            known = kind in ATOMS or issubclass(kind, (*_CONSTANT, *arrays.constant_classes()))
            self._constant[kind] = known
        return known

    def shared_attributes(self, obj: object) -> str | None:
        """Return the attribute of an object's class that is also the object's ``__dict__``, or None.

        All instances of such a class share their state. Accelerate uses this pattern.
        """
        kind = type(obj)
        if kind not in self._dicts:
            members = (item for owner in kind.__mro__ for item in vars(owner).items())
            self._dicts[kind] = {id(value): name for name, value in members if type(value) is dict}
        return self._dicts[kind].get(id(vars(obj))) if self._dicts[kind] and kind.__dictoffset__ else None

    def attributes_of(self, function: types.FunctionType) -> dict[str, Any]:
        """Return the part of a function's ``__dict__`` that is pickled with it."""
        return dict(vars(function))

    def name_in(self, module: types.ModuleType, obj: object) -> str | None:
        """Return the name of the module's global that is this object, or None."""
        names = self._globals.get(module.__name__)
        if names is None:
            names = {id(value): name for name, value in reversed(vars(module).copy().items())}
            self._globals[module.__name__] = names
        name = names.get(id(obj))
        return name if name is not None and vars(module).get(name) is obj else None
