"""The record of how each variable was derived from others, and how one statement changes that record."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.reuse.statement import Statement, Trait, digest_of_repr

_LONGEST_PLAIN: Final = 1000
_IMMUTABLE: Final = (*ATOMS, PurePath)
_CODE: Final = (ModuleType, FunctionType, BuiltinFunctionType, type)


@dataclass(slots=True)
class _Group:
    """Variables that may share objects, and a digest of all statements that have used one of them."""

    history: bytes
    merged: _Group | None = None

    def newest(self) -> _Group:
        group = self
        while group.merged is not None:
            group = group.merged
        if group is not self:  # shorten the chain for the next call
            self.merged = group
        return group


@dataclass(slots=True)
class Entry:
    """The record of how one variable was computed.

    Attributes
    ----------
    origin : bytes
        A digest of the statement that assigned it, and of the variables and files which that statement read.
    value_id : int
        The `id` of the value that the statement assigned.
    draws : frozenset of bytes
        The origins of the statements with unseeded random numbers that it depends on.
    is_opaque : bool
        Whether it depends on the network, another program, a job, user input, or data without a record.
    sources : dict
        The entries of the variables without random numbers that those statements read, by name.
    reads, texts, traits
        What calling it may involve: the globals that it reads, and the strings and traits of its code.
    content : bytes or None
        The digest of its value, computed when it is first needed as a source.
    is_from_job : bool
        Whether a job assigned it.
    """

    origin: bytes
    value_id: int
    group: _Group
    draws: frozenset[bytes] = frozenset()
    is_opaque: bool = False
    sources: dict[str, Entry] = field(default_factory=dict)
    reads: frozenset[str] = frozenset()
    texts: frozenset[str] = frozenset()
    traits: frozenset[Trait] = frozenset()
    content: bytes | None = None
    is_from_job: bool = False

    @property
    def history(self) -> bytes:
        """A digest of all statements that may have changed it in place."""
        return self.group.newest().history


class Reach(NamedTuple):
    """The names, strings and traits that a statement uses, directly or through the notebook's functions."""

    names: frozenset[str] = frozenset()
    texts: frozenset[str] = frozenset()
    traits: frozenset[Trait] = frozenset()


class Derivations:
    """The entries of the variables of one shell.

    Values are only inspected through `type`, since `isinstance` would ask a proxy for its ``__class__``.
    """

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._entries: dict[str, Entry] = {}

    def entry(self, name: str) -> Entry | None:
        """Return the record of a variable, or None if unrecorded code has assigned it since."""
        entry = self._entries.get(name)
        values = self._shell.user_ns
        if entry is None or name not in values or id(values[name]) != entry.value_id:
            return None
        return entry

    def entries_of(self, names: Iterable[str]) -> dict[str, Entry | None]:
        """Return the `entry` of each name that is a variable, in alphabetical order."""
        return {name: self.entry(name) for name in sorted(names) if name in self._shell.user_ns}

    def assigned_here(self, names: Iterable[str]) -> dict[str, bool]:
        """Return the variables that no job assigned, and whether each may depend on the presence of a GPU."""
        return {
            name: entry is None or "asks for a GPU" in entry.traits
            for name, entry in self.entries_of(names).items()
            if entry is None or not entry.is_from_job
        }

    def rebind(self, values: Mapping[int, object]) -> None:
        """Keep the records of variables whose objects were exchanged for `values`, by their former `id`."""
        for entry in self._entries.values():
            if entry.value_id in values:
                entry.value_id = id(values[entry.value_id])

    def clear(self) -> None:
        """Forget all variables."""
        self._entries.clear()

    def drawn_with(self, names: Collection[str]) -> dict[str, Entry]:
        """Return the other variables that depend on the same unseeded random numbers, such as a test set."""
        current = {name: entry for name, entry in self._entries.items() if self.entry(name) is entry}
        draws: set[bytes] = set()
        for name in current.keys() & names:
            draws |= current[name].draws
        return {
            name: entry
            for name, entry in current.items()
            if name not in names and not name.startswith("_") and not draws.isdisjoint(entry.draws)
        }

    def reach(self, statement: Statement) -> Reach:
        """Follow the names of a statement into the functions and objects that they refer to."""
        names: set[str] = set()
        texts = statement.texts
        traits = statement.traits
        todo = [*statement.loads, *statement.later]
        while todo:
            name = todo.pop()
            if name in names:
                continue
            names.add(name)
            entry = self._entries.get(name)
            if entry is not None:
                todo += entry.reads
                texts |= entry.texts
                traits |= entry.traits
        return Reach(frozenset(names), texts, traits)

    def add(
        self,
        statement: Statement,
        origin: bytes,
        read: Mapping[str, Entry | None],
        *,
        has_drawn: bool,
        is_opaque: bool,
        is_job: bool = False,
    ) -> None:
        """Record what a statement has assigned, and that it may have changed what it `read`."""
        if statement.only_looks and not statement.stores:
            return
        values = self._shell.user_ns
        known = {name: entry for name, entry in read.items() if entry is not None}
        data = self._without(known, _CODE)
        mutable = self._without(data, _IMMUTABLE)
        group = _merge(mutable.values(), origin, only_looks=statement.only_looks)

        draws = frozenset[bytes]().union(*(entry.draws for entry in data.values()))
        if has_drawn:
            draws |= {origin}
        has_unrecorded_data = any(_is_data(values.get(name)) for name in read.keys() - known.keys())
        is_opaque = is_opaque or has_unrecorded_data or any(entry.is_opaque for entry in data.values())
        sources = self._sources(data, is_draw=bool(draws) and statement.only_assigns)

        if not statement.only_assigns:  # such as `model.fit(x)`, which may change any object that it uses
            for name, entry in mutable.items():
                self._entries[name] = replace(
                    entry, draws=draws, is_opaque=is_opaque, sources=sources, content=None
                )
        # An object may call any function that its statement could reach, as an instance calls its methods.
        reads = statement.later.union(*(entry.reads for entry in known.values()))
        traits = statement.traits.union(*(entry.traits for entry in known.values()))
        for name in statement.stores & values.keys():
            entry = Entry(
                origin, id(values[name]), group, draws, is_opaque, sources, reads, is_from_job=is_job
            )
            if statement.later and issubclass(type(values[name]), _CODE):
                entry.texts = statement.texts
                entry.traits = statement.traits
            entry.traits |= traits & {"asks for a GPU"}  # it is a trait of everything that is derived
            self._entries[name] = entry

    def _without(self, entries: dict[str, Entry], kinds: tuple[type, ...]) -> dict[str, Entry]:
        values = self._shell.user_ns
        return {
            name: entry for name, entry in entries.items() if not issubclass(type(values.get(name)), kinds)
        }

    def _sources(self, data: dict[str, Entry], *, is_draw: bool) -> dict[str, Entry]:
        """Return the `Entry.sources` of what a statement derives from `data`."""
        sources: dict[str, Entry] = {}
        for entry in data.values():
            sources |= entry.sources
        if is_draw:
            # A random sample always differs, so only its source can show that the data was edited.
            for name, entry in data.items():
                if not entry.draws and not is_plain(self._shell.user_ns.get(name)):
                    sources[name] = entry
        return sources


def _merge(used: Iterable[Entry], origin: bytes, *, only_looks: bool) -> _Group:
    """Return one group for the variables that a statement has used, since they may share objects now."""
    newest = [entry.group.newest() for entry in used]
    groups = {id(group): group for group in newest}.values()
    histories = sorted(group.history for group in groups)
    if only_looks and len(groups) == 1:  # such as `n = len(x)`, which is no part of the history of `x`
        merged = _Group(histories[0])
    else:
        merged = _Group(digest_of_repr(origin, histories))
    for group in groups:
        group.merged = merged
    return merged


def _is_data(value: object) -> bool:
    """Return whether a value is data (not a module or function) that its text does not fully describe."""
    return not is_plain(value) and inspect.getattr_static(value, "__name__", None) is None


def is_plain(value: Any) -> bool:
    """Return whether a value is immutable and short enough to be recorded as text."""
    kind = type(value)
    if kind is str:
        return len(value) < _LONGEST_PLAIN
    if kind is int:
        return bool(value.bit_length() < _LONGEST_PLAIN)
    return kind is not bytes and issubclass(kind, _IMMUTABLE)
