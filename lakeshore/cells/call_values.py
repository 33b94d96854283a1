"""Store a job's result, yielded value or checkpoint like a variable of a cell, if it needs a pickle.

Unlike a variable, the value takes the user's code along, since its reader may lack that or have edited it.
Stored values refer to `load` and `incomplete` by name.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.parts import instance_dict
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.stored_code import before_code
from lakeshore.base.text import first_line, some
from lakeshore.base.warning import warn_user
from lakeshore.cells import call_classes, rebuild
from lakeshore.cells.call_classes import Key
from lakeshore.cells.clients import kinds
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.changes import NoHash, try_to_read
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.errors import PackError
from lakeshore.functions import capture
from lakeshore.functions.completions import left_parts, report_left
from lakeshore.functions.pickler import PROTOCOL
from lakeshore.metrics.numbers import number_of, plain_number
from lakeshore.wire.codecs import LoadsAs, load_pickle
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored

_NAME: Final = "value"
_CONTAINERS: Final = (dict, list, tuple)
_MOST_ITEMS: Final = 100
_MOST_NAMED: Final = 5
_SMALL_BYTES: Final = 64 * 1024


class _Packer(Packer):
    """Packs one value, without the objects that are `omitted`."""

    def __init__(self, copy_class: Callable[[Any, Callable[[], Any]], Any], omitted: dict[int, Any]) -> None:
        super().__init__(Table({}), NoHash)
        self.table.copy_class = copy_class
        self.table.omitted = omitted

    def _keys(self, clients: list[Any]) -> Mapping[str, str | None]:
        return {}  # as in any other result, a text stays even if it looks like a key

    def take(self, value: object, *, may_omit: bool) -> Probe:
        """Add the value, or raise `PackError`."""
        probe = self.add(_NAME, value)
        if probe is None and may_omit:
            try_to_read(_Finder(self.table, omits_files=False), value)
            omitted = self.table.omitted
            parts = instance_dict(value).values() or [value]
            if id(value) not in omitted and any(id(part) not in omitted for part in parts):
                probe = self.add(_NAME, value)
        if probe is None:
            raise PackError(f"cannot store the value: {self.refused[_NAME]}")
        return probe

    def arguments(self) -> tuple[StoredRecords, list[Any], bool]:
        """Pickle the value, and return the first arguments of `load`."""
        parcel = self.pack()
        if self.refused:
            raise PackError(f"cannot store the value: {self.refused[_NAME]}")
        parts = [pickle.PickleBuffer(part) for part in parcel.parts]
        return records_to_stored(parcel.records), parts, bool(self.probes[_NAME].by_value)


class _Finder(Probe):
    """Adds the parts that cannot be pickled to `Table.omitted`, and optionally those that need a file."""

    def __init__(self, table: Table, *, omits_files: bool) -> None:
        super().__init__(table, table.anchors(), hasher=NoHash())
        self._omits_files = omits_files

    def reducer_override(self, obj: Any) -> Any:
        self.files.clear()
        try:
            reduced = super().reducer_override(obj)
            is_named = isinstance(obj, (type, FunctionType)) or type(obj) in self.dispatch_table
            if reduced is NotImplemented and not is_named:
                obj.__reduce_ex__(PROTOCOL)
        except (MemoryError, RecursionError):
            raise
        except Exception:  # noqa: BLE001 - a user's object may raise anything when pickled
            reduced = None
        if reduced is not None and not (self._omits_files and (self.files or id(obj) in kinds.known)):
            return reduced
        self.table.omitted[id(obj)] = obj
        return tuple, ()


class _Classes:
    """The user's classes in a value. Their copies are a second parcel, which few readers have to load."""

    def __init__(self) -> None:
        self._key_of = functools.cache(call_classes.key_of)
        self._named: dict[Key, Any] = {}
        self._copies: list[Any] = []

    def refer(self, cls: Any, copy: Callable[[], Any]) -> Any:
        key = self._key_of(cls)
        if key is None:
            return copy()
        self._named[key] = cls
        return call_classes.find, (key, self._copies)

    def store(self) -> None:
        """Pickle the copies of the classes that `refer` has seen."""
        if not self._named:
            return
        packer = _Packer(self._copy, {})
        try:
            packer.take(list(self._named.items()), may_omit=True)
            self._copies[:] = [functools.partial(load, *packer.arguments(), None)]
        except PackError as error:  # a reader with the same classes does not need them
            names = some([name for _, name, *_ in self._named])
            self._copies[:] = [functools.partial(lack_classes, names, str(error))]

    def _copy(self, cls: Any, copy: Callable[[], Any]) -> Any:
        key = self._key_of(cls)
        reduced = copy()
        return call_classes.unless_same(key, reduced) if key and type(reduced) is tuple else reduced


@contextlib.contextmanager
def _own_pass() -> Iterator[None]:
    """Make the block a pass after which no copy of a device's memory remains, unless it is within one."""
    is_own = passes.current() is None
    with without_collections(), passes.one_pass() as this_pass:
        this_pass.is_transient |= is_own
        yield


def lack_classes(names: str, reason: str) -> None:
    """Stand in for copies that could not be stored. Stored values refer to this function by name."""
    raise pickle.UnpicklingError(f"it needs the job's version of {names}, which has no copy ({reason})")


def as_variable(value: object, *, may_omit: bool) -> LoadsAs:
    """Return an object whose ordinary pickle loads as `value`.

    If `may_omit`, a text replaces each part that cannot be pickled. Otherwise that raises `PackError`.
    """
    classes = _Classes()
    packer = _Packer(classes.refer, {})
    with _own_pass():
        probe = packer.take(value, may_omit=may_omit)
        classes.store()
        arguments = packer.arguments()
        omitted = packer.table.omitted
        rest = None
        with contextlib.suppress(Exception):  # the value contains itself, or is the part that may be missing
            if probe.files or packer.clients_in(_NAME):
                other = _Packer(classes.refer, dict(omitted))
                try_to_read(_Finder(other.table, omits_files=True), value)
                other.take(value, may_omit=False)
                rest = LoadsAs(load, (*other.arguments(), None))
            elif type(value) in _CONTAINERS:
                rest = _small_items(value)
    whole = LoadsAs(load, (*arguments, None if rest is None else pickle.dumps(rest, PROTOCOL)))
    lacking = [_label(value, part) for part in list(omitted.values())[:_MOST_NAMED]]
    if len(omitted) > _MOST_NAMED:
        lacking.append(f"a further {len(omitted) - _MOST_NAMED} of its parts")
    if (collected := left_parts.get()) is not None:
        collected.update(packer.left_behind, lacking)
    else:
        report_left([*packer.left_behind, *lacking])
    return LoadsAs(incomplete, (whole, ", ".join(lacking))) if lacking else whole


def _label(value: object, part: object) -> str:
    path = None
    with contextlib.suppress(Exception):  # the search reads attributes of the user's objects
        path = capture.path_to(value, part)
    return f"the {type(part).__qualname__}" + (f" at `{_NAME}{path}`" if path else "")


def incomplete(value: Any, lacking: str) -> Any:
    """Return a value that was stored without some parts, and name those."""
    warn_user(f"part of the job's value was replaced with text, because it cannot be pickled: {lacking}")
    return value


def _small_items(value: Any, depth: int = 3) -> Any:
    """Return a copy of nested containers with only their numbers and short texts."""
    kind = type(value)
    if kind in ATOMS and sys.getsizeof(value) <= _SMALL_BYTES:
        return value
    if kind not in _CONTAINERS or len(value) > _MOST_ITEMS or not depth:
        number = number_of(value)
        return f"<not loaded: {kind.__qualname__}>" if number is None else plain_number(number)
    if kind is dict:
        return {_small_items(key, 0): _small_items(item, depth - 1) for key, item in value.items()}
    return kind(_small_items(item, depth - 1) for item in value)


def load(records: StoredRecords, parts: list[Any], has_code: bool, rest: bytes | None) -> Any:
    """Return the value of `as_variable`.

    A part may need a package, a file or a credential that the reader lacks. `rest` is then loaded instead, so
    that the job's scores are not lost with that part.
    """
    if has_code:
        before_code.get()()
    writable = [bytearray(part) if memoryview(part).readonly else part for part in parts]
    with rebuild.keeping_modules(), _own_pass():
        (loaded,) = unpack(Parcel.read(records, writable), Table({}))
    if loaded.error is None:
        return loaded.value
    if rest is None:
        raise loaded.error
    warn_user(f"part of the job's value was replaced with text: {first_line(str(loaded.error), 300)}")
    return load_pickle(rest, [])
