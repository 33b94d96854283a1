"""Pickle all values of a kernel, apart from those that hold a secret or that crash the process."""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple, cast

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import arrays, rebuild
from lakeshore.cells.clients.credentials import KEY
from lakeshore.cells.clients.search import COOKIE
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.changes import NoHash
from lakeshore.cells.pickling.deferred import chunks_of
from lakeshore.cells.pickling.picklers import Probe
from lakeshore.cells.pickling.structures import Structures
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.variables import reduce_with
from lakeshore.functions import deferred
from lakeshore.functions.nested import sharing_globals
from lakeshore.functions.pickler import always_loads
from lakeshore.kernel.saving.features import LEAN_REDUCERS, SINGLETONS
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.wire.parcel_records import Kind, Record

_MOST_CRASHES: Final = 2
"""The first death during a save may have had any cause."""
_KEY_BYTES: Final = 4
_DATA: Final = (Role.TABLE, Role.COLUMN, Role.ARRAY)
MOST_BYTES: Final = 16 << 10
_MOST_PARTS: Final = 500
# These are by `id`, since a metaclass may make a class unhashable.
_IMMUTABLE: Final = frozenset(map(id, (*ATOMS, CodeType)))
_BUILT_IN: Final = frozenset(map(id, (*ATOMS, list, tuple, dict, set)))


class WholeTable(Table):
    """The table of a parcel that is only ever loaded as a whole."""

    def __init__(self, namespace: dict[str, Any], aspects: Sequence[Any]) -> None:
        super().__init__(namespace)
        self._aspects = aspects
        self._lean_copies: dict[Any, Any] = {}
        self.reduce_live = self._reduce
        self.refine = Structures(self).refine
        self.sliced = {}
        self.self_pickled = {}

    def _reduce(self, obj: object) -> Any:
        lean = LEAN_REDUCERS.for_class(type(obj))
        reduction = None if lean is None else lean(obj, self, self._lean_copies)
        return reduction or reduce_with(self._aspects, obj)

    def is_constant(self, kind: type) -> bool:
        """Also leave out what unrelated values share, so that one that fails to load does not affect all."""
        is_compiled = kind.__name__ == "cython_function_or_method"
        return is_compiled or super().is_constant(kind) or bool(SINGLETONS.for_class(kind))

    def attributes_of(self, function: FunctionType) -> dict[str, Any]:
        """Leave out the widget that `interact` attaches. A save names the widgets as missing anyway."""
        attributes = super().attributes_of(function)
        if libraries.is_instance(attributes.get("widget"), "ipywidgets", "interactive"):
            del attributes["widget"]
        return attributes


class Crashes:
    """A file with a key for each value that a process was pickling when it died."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._keys: list[bytes] = []
        self._descriptor: int | None = None

    def open(self) -> None:
        """Read the file, unless that has been done."""
        if self._descriptor is None:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            while any(key := os.read(self._descriptor, _KEY_BYTES)):
                self._keys.append(key)

    def is_fatal(self, name: str, value: object) -> bool:
        """Return whether a value must not be pickled again."""
        return self._keys.count(_key_of(name, value)) >= _MOST_CRASHES

    def reset(self, values: Mapping[str, object]) -> None:
        """Reset the crash counts of values that have been pickled successfully."""
        if self._keys:
            sound = {_key_of(name, value) for name, value in values.items()}
            self._keys = [key for key in self._keys if key not in sound]
            self._write()

    @contextlib.contextmanager
    def suspecting(self, name: str, value: object) -> Iterator[None]:
        """Count a crash for a value if the process dies in the block."""
        self._write(_key_of(name, value))
        try:
            yield
        finally:
            self._write()

    def _write(self, *more: bytes) -> None:
        assert self._descriptor is not None
        os.pwrite(self._descriptor, b"".join([*self._keys, *more, bytes(_KEY_BYTES)]), 0)


def _key_of(name: str, value: object) -> bytes:
    return zlib.crc32(ascii((name, type(value).__qualname__)).encode()).to_bytes(_KEY_BYTES)


class WholePacker(Packer):
    """Packs the values of one save. It reuses and updates `pickled`, the small values of the previous save.

    Attributes
    ----------
    small : dict
        The values that have only plain parts, by name.
    """

    def __init__(
        self,
        table: Table,
        crashes: Crashes,
        secrets: Secrets,
        code: Iterable[str] = (),
        pickled: dict[str, Pickled] | None = None,
    ) -> None:
        super().__init__(table, NoHash)
        self._crashes = crashes
        self._secrets = secrets
        self._code = code
        self._pickled = {} if pickled is None else pickled
        self.small: dict[str, SmallValue] = {}
        self.originals: Mapping[str, Any] = {}

    @sharing_globals()
    def pack_all(self, values: Mapping[str, Any]) -> Parcel:
        """Return the parcel of the values. `refused` then has those that it lacks."""
        self.originals = values
        self._crashes.open()
        self._find_small(values)
        first_names: dict[int, str] = {}
        for name, value in values.items():
            first = first_names.setdefault(id(value), name)
            if name in self._pickled:
                self.probes[name] = cast("Probe", KnownProbe(self.small[name], self._pickled[name]))
            elif first in self.probes:
                self.probes[name] = self.probes[first]
            elif first != name:
                self.refused[name] = self.refused[first]
            elif self._crashes.is_fatal(name, value):
                self.refused[name] = "the kernel has died twice while saving it"
            else:
                with self._crashes.suspecting(name, value):
                    self.add(name, value)
        modules = set(filter(Kind.MODULE.includes, values))
        others = {name for name in values if not Kind.VARIABLE.includes(name)} - modules
        while True:
            parcel = self.pack(last=others)
            private = self._private_in(parcel)
            if not private:
                self._crashes.reset(self.shared_values())
                return parcel
            for name in private:
                self.drop(name)
                self.refused[name] = "it contains a password or a credential, which is never stored"
            self._table.truncate(1)

    def _private_in(self, parcel: Parcel) -> list[str]:
        """Return the names of the values that must not be stored."""
        if not (self._secrets.has_any or self.hidden):
            return []
        return [
            each.name
            for each, parts in parcel.by_record()
            if self._secrets.are_in(chain.from_iterable(map(chunks_of, parts)))
            or self._would_lack_credential(each.name)
        ]

    def _find_small(self, values: Mapping[str, Any]) -> None:
        """Find the small values, and forget the pickles of those that have changed."""
        for name, value in values.items():
            passes.step()
            known = self._pickled[name].outline if name in self._pickled else None
            small = SmallValue.read(value, self._table.namespace, known)
            if small is not None and not (type(value) is dict and id(value) in self._owners):
                self.small[name] = small
        for name, pickled in list(self._pickled.items()):
            if name not in self.small or self.small[name].outline is not pickled.outline:
                del self._pickled[name]

    def numbered(self, number: int) -> Any:
        """Return a packed object by its number."""
        return self._table.objects[number]

    def objects_of(self, name: str) -> Iterator[Any]:
        """Yield the mutable objects of a packed value."""
        for count, (index, obj) in enumerate(self.probes[name].seen.values()):
            if count % 1024 == 0:
                passes.step()
            if index:
                yield obj

    def clients_in(self, name: str) -> list[Any]:
        """Return the clients in a value. A small one has none."""
        return [] if name in self.small else super().clients_in(name)

    def _stored_code(self) -> Iterable[str]:
        return self._code

    def _keys(self, clients: list[Any]) -> Mapping[str, str | None]:
        return self._secrets.recoverable(clients, self.probes)

    def _would_lack_credential(self, name: str) -> bool:
        """Return whether a value refers to a credential that the next process cannot find."""
        used = self.hidden.used[name] if self.hidden else ()
        return any(
            each.label not in (COOKIE, KEY) and not self._secrets.is_inherited(each.variable) for each in used
        )

    def _ranks(self) -> Mapping[str, int]:
        # A value precedes those that contain it, so it loads even if they do not.
        ranks = {name: _rank_of(probe) for name, probe in self.probes.items()}
        # Data comes first, from the oldest variable on, so that a new view leaves its source's bytes alone.
        data = [name for name in self.probes if name not in self.small and self._is_plain_data(name)]
        return ranks | {name: place - len(data) for place, name in enumerate(data)}

    def _is_plain_data(self, name: str) -> bool:
        """Return whether a value is a table or an array, with nothing in it that may fail to load."""
        if not any(registry.has_role(type(self.probes[name].root), role) for role in _DATA):
            return False
        return all(always_loads(str(kind.__module__)) for kind in set(map(type, self.objects_of(name))))

    def _append(self, parcel: Parcel, name: str, anchors: arrays.Anchors, carriers: set[int]) -> None:
        small = self.small.get(name)
        # The pickle of a value that shares a part with an earlier one refers to that part by its number.
        is_separate = small is not None and self._table.numbers.keys().isdisjoint(small.outline.ids)
        pickled = self._pickled.get(name)
        if is_separate and pickled is not None and not self._may_have_credential(pickled.data):
            self._reuse(parcel, name, pickled)
            return
        n_objects = len(self._table.objects)
        with self._crashes.suspecting(name, self.probes[name].root):
            super()._append(parcel, name, anchors, carriers)
        if is_separate and name in self.probes:
            self._remember(parcel, name, self._table.objects[n_objects:])

    def _may_have_credential(self, data: bytes) -> bool:
        """Return whether a text in an earlier pickle may have become known as a credential since."""
        texts = self.hidden.references if self.hidden else ()
        return any(not text.isascii() or text.encode() in data for text in texts)

    def _reuse(self, parcel: Parcel, name: str, pickled: Pickled) -> None:
        for place in pickled.numbered:
            self._table.add(self.small[name].parts[place])
        if pickled.references:
            parcel.renumbered[len(parcel.records)] = {0: 0}
        parcel.records.append(pickled.record)
        parcel.parts.append(memoryview(pickled.data))
        self.references[name] = pickled.references

    def _remember(self, parcel: Parcel, name: str, added: list[Any]) -> None:
        """Keep the last pickle of a parcel, provided that it depends on nothing but its value."""
        small = self.small[name]
        probe = self.probes[name]
        record = parcel.records[-1]
        numbered = small.places_of(map(id, added))
        if probe.bulks or len(record.sizes) > 1 or record.size_bytes > MOST_BYTES:
            return
        if (
            len(numbered) < len(added)
            or any(self.references[name])
            or (self.hidden and self.hidden.used[name])
        ):
            return
        # The ``__reduce__`` of another value may have changed this one.
        present = SmallValue.read(probe.root, self._table.namespace, small.outline)
        if present is not None and present.outline is small.outline:
            self._pickled[name] = Pickled(
                outline=small.outline,
                pinned=small.immutable_parts(),
                seen=small.places_of(probe.seen),
                numbered=numbered,
                rank=_rank_of(probe),
                references=self.references[name],
                record=record,
                data=bytes(parcel.parts[-1]),
            )


def _rank_of(probe: Probe | KnownProbe) -> int:
    return probe.rank if isinstance(probe, KnownProbe) else len(probe.seen)


# Recognize the small values that have not changed since the last save, so that their pickles can be reused. A
# notebook collects hundreds of numbers, short lists and functions during a day. Each takes two picklers,
# which cost far more than its bytes, and a cell may be waiting for the save.


def identities(objects: Iterable[object]) -> list[int]:
    """Return numbers that tell living objects apart, as their ids do.

    Each call of `id` runs the kernel's audit hook. CPython's default hash is the address, with its bits
    rotated, and takes a quarter of that time.
    """
    return list(map(object.__hash__, objects))


class Outline(NamedTuple):
    """Determines the pickle of a value, as long as its immutable parts stay alive.

    Attributes
    ----------
    ids, identities : list of int
        The `id` of each part, and its equivalent that is faster to get.
    shape : list
        The class of each container or function among them, and the place at which its own parts end.
    """

    ids: list[int]
    identities: list[int]
    shape: list[tuple[type, int]]


class SmallValue(NamedTuple):
    """A value that consists of atoms, lists, tuples, dicts and the notebook's plain functions."""

    parts: list[Any]
    outline: Outline

    @classmethod
    def read(cls, value: object, namespace: dict[str, Any], known: Outline | None) -> SmallValue | None:
        """List the parts of a value. Return None if it has other ones or too many, as with a cycle.

        The outline of an unchanged value is the `known` object itself.
        """
        parts: list[Any] = [value]
        shape: list[tuple[type, int]] = []
        for part in parts:
            kind = type(part)
            if kind is float or kind is int or kind is str or part is None:  # most parts
                continue
            if kind is FunctionType and _is_plain(part, namespace):
                parts += _state_of(part)  # the list is the queue of the search
            elif (kind is list or kind is tuple or kind is dict) and len(part) < _MOST_PARTS:
                parts += [*part, *part.values()] if kind is dict else part
            elif id(kind) in _IMMUTABLE or id(part) in _BUILT_IN:
                continue
            else:
                return None
            if len(parts) > _MOST_PARTS:
                return None
            shape.append((kind, len(parts)))
        found = identities(parts)
        if known is not None and known.identities == found and known.shape == shape:
            return cls(parts, known)
        return cls(parts, Outline(list(map(id, parts)), found, shape))

    def immutable_parts(self) -> list[object]:
        """Return the parts that the outline identifies by their ids alone."""
        return [part for part in self.parts if id(type(part)) in _IMMUTABLE]

    def places_of(self, ids: Iterable[int]) -> list[int]:
        """Return the places of those of some objects that are parts."""
        places = {key: place for place, key in enumerate(self.outline.ids)}
        return [places[key] for key in ids if key in places]


def _is_plain(function: FunctionType, namespace: dict[str, Any]) -> bool:
    is_of_notebook = function.__globals__ is namespace and function.__module__ == "__main__"
    return is_of_notebook and not (function.__closure__ or vars(function) or deferred.generic_state(function))


def _state_of(function: FunctionType) -> list[object]:
    """Return all that `VariablePickler` writes for a plain function."""
    attributes = [getattr(function, name) for name in rebuild.FUNCTION_ATTRIBUTES]
    return [function.__code__, function.__name__, *attributes, *deferred.annotation_state(function).values()]


class Pickled(NamedTuple):
    """What a packer has made of a small value. It keeps no mutable object of the user alive.

    Attributes
    ----------
    pinned : list
        The immutable parts, so that no other object gets one of their ids.
    seen, numbered : list of int
        The places of the parts that its probe has seen, and of those that the pickle adds to the table.
    rank : int
        The number of all objects that the probe has seen, including temporary ones.
    references : list of int
        See `Packer.references`. They are all to the namespace.
    """

    outline: Outline
    pinned: list[object]
    seen: list[int]
    numbered: list[int]
    rank: int
    references: list[int]
    record: Record
    data: bytes


class KnownProbe:
    """Stands in for the `Probe` of an unchanged value, with the findings that a save uses."""

    arrays = ()
    left_behind = ()

    def __init__(self, value: SmallValue, pickled: Pickled) -> None:
        self.root = value.parts[0]
        self.seen = {value.outline.ids[place]: (place + 1, value.parts[place]) for place in pickled.seen}
        self.rank = pickled.rank
        self.bulks: dict[int, Any] = {}
