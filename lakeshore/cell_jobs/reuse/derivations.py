"""The record of how each variable was derived from others, and how one statement changes that record."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.cell_jobs.reuse.read_files import FileSet
from lakeshore.cell_jobs.reuse.statement import Trait, digest_of_repr
from lakeshore.cell_jobs.reuse.survey import CODE, content_of, home_of, survey
from lakeshore.wire.last_changes import LastChange

_LONGEST_PLAIN: Final = 1000
_IMMUTABLE: Final = (*ATOMS, PurePath)


@dataclass(frozen=True, slots=True)
class Trace:
    """All that has gone into a value. Values with equal traces differ only by the numbers of `draws`.

    Attributes
    ----------
    history : bytes
        A digest of the statements that have assigned and changed it, and of their inputs.
    draws : frozenset of bytes
        The origins of the statements with unseeded random numbers that it depends on.
    is_opaque : bool
        Whether it depends on the clock, the network, a program, a job, user input, or data without a record.
    sources : dict
        The entries of the large variables without random numbers that it was drawn from, by name.
    files : dict
        The files that those statements may have read, by a key that is the same in each kernel.
    shapes : frozenset of str
        The shapes in which the first random values were drawn.
    has_hashes : bool
        Whether a plain statement's call of `hash` has gone into it.
    """

    history: bytes = b""
    draws: frozenset[bytes] = frozenset()
    is_opaque: bool = False
    sources: dict[str, Entry] = field(default_factory=dict)
    files: dict[str, FileSet] = field(default_factory=dict)
    shapes: frozenset[str] = frozenset()
    has_hashes: bool = False

    def including(self, other: Trace) -> Trace:
        """Return this trace with the inputs of another, but with its own history."""
        return Trace(
            self.history,
            self.draws | other.draws,
            self.is_opaque or other.is_opaque,
            self.sources | other.sources,
            self.files | other.files,
            self.shapes | other.shapes,
            self.has_hashes or other.has_hashes,
        )

    def followed_by(self, change: Trace) -> Trace:
        """Return the trace after a statement that may have changed the value."""
        return replace(self.including(change), history=digest_of_repr(self.history, change.history))


@dataclass(slots=True)
class _Group:
    """Variables that may share objects, because one statement has used them together."""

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
        A digest of the statement that assigned it, and of that statement's inputs.
    value_id : int
        The `id` of the value that the statement assigned.
    content : bytes or None
        The digest of the value that `trace` describes, if that is small.
    if_changed : Trace or None
        The trace that applies if the content has changed since, through another variable of its group.
    reads, traits
        What calling it may involve: the globals that it reads, and the traits of its code.
    large_content : bytes or None
        The digest of a large value, computed when it is first needed as a source.
    is_timer : bool
        Whether it is a reading of a clock.
    last_change : LastChange or None
        The latest job that has assigned or changed it.
    """

    origin: bytes
    value_id: int
    trace: Trace
    group: _Group = field(default_factory=_Group)
    content: bytes | None = None
    if_changed: Trace | None = None
    reads: frozenset[str] = frozenset()
    traits: frozenset[Trait] = frozenset()
    large_content: bytes | None = None
    is_from_job: bool = False
    is_timer: bool = False
    last_change: LastChange | None = None

    def trace_of(self, content: bytes | None) -> Trace:
        """Return the trace of the value, given its present digest."""
        if self.content is None or content == self.content:
            return self.trace
        if self.if_changed is not None:
            return self.if_changed
        if content is None:  # a placeholder may have taken its place
            return self.trace
        return replace(self.trace, is_opaque=True)  # a thread, a callback or `exec` has changed it

    def settle(self, trace: Trace, content: bytes | None) -> None:
        """Record that the value has this trace and this digest now."""
        self.trace = trace
        self.content = content
        self.if_changed = None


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

    def entries_of(self, names: Iterable[str]) -> dict[str, Entry]:
        """Return the `entry` of each of these variables that has one, in alphabetical order."""
        entries = {name: self.entry(name) for name in sorted(names)}
        return {name: entry for name, entry in entries.items() if entry is not None}

    def present_trace(self, name: str, entry: Entry) -> Trace:
        """Return the trace of a variable, including the changes that were made through other variables."""
        if entry.content is None or not (entry.if_changed or entry.trace).draws:
            return entry.trace
        values = self._shell.user_ns
        return entry.trace_of(content_of(values[name], survey(values[name]), values))

    def assigned_here(self, names: Iterable[str]) -> dict[str, bool]:
        """Return the variables that no job assigned, and whether each may depend on the presence of a GPU."""
        entries = {name: self.entry(name) for name in sorted(names) if name in self._shell.user_ns}
        return {
            name: entry is None or "asks for a GPU" in entry.traits
            for name, entry in entries.items()
            if entry is None or not entry.is_from_job
        }

    def last_changes(self, names: Iterable[str]) -> dict[str, LastChange]:
        """Return the `Entry.last_change` of each of these variables that has one."""
        return {
            name: entry.last_change for name, entry in self.entries_of(names).items() if entry.last_change
        }

    def rebind(self, values: Mapping[int, object]) -> None:
        """Keep the records of variables whose objects were exchanged for `values`, by their former `id`."""
        for entry in self._entries.values():
            if entry.value_id in values:
                entry.value_id = id(values[entry.value_id])

    def note_restored(self, entries: Mapping[str, Entry]) -> None:
        """Keep the records of variables that have got an earlier job's values."""
        for name, entry in entries.items():
            entry.value_id = id(self._shell.user_ns.get(name))
            entry.content = None

    def clear(self) -> None:
        """Forget all variables."""
        self._entries.clear()

    def drawn_with(self, names: Collection[str]) -> dict[str, Entry]:
        """Return the other variables that depend on the same unseeded random numbers, such as a test set."""
        draws: set[bytes] = set()
        for name, entry in self.entries_of(names).items():
            draws |= self.present_trace(name, entry).draws
        if not draws:
            return {}
        related = {}
        for name, entry in self.entries_of(self._entries.keys() - set(names)).items():
            may_share = not name.startswith("_") and draws & (entry.if_changed or entry.trace).draws
            if may_share and draws & self.present_trace(name, entry).draws:
                related[name] = entry
        return related

    def assign(self, name: str, entry: Entry) -> None:
        """Record a variable's new value."""
        self._entries[name] = entry

    def join(self, names: Iterable[str]) -> None:
        """Record that these variables may share objects from now on."""
        merged = _Group()
        for name, entry in self.entries_of(names).items():
            if may_share(self._shell.user_ns[name]) and entry.group.newest() is not merged:
                entry.group.newest().merged = merged

    def spread(self, change: Trace, changed: Iterable[Entry], *, is_final: bool = False) -> None:
        """Record that a statement may also have changed the variables that share objects with `changed`.

        If it `is_final`, as for a job, then the digests that they had before are not compared any more.
        """
        groups = {id(entry.group.newest()) for entry in changed}
        if not groups:
            return
        # Without a digest there is no evidence for a change, and data should not count as random by mistake.
        unproven = replace(change, draws=frozenset())
        for entry in self._entries.values():
            if id(entry.group.newest()) not in groups:
                continue
            if entry.content is None or is_final:
                entry.settle(entry.trace.followed_by(unproven), None)
            else:
                entry.if_changed = (entry.if_changed or entry.trace).followed_by(change)


def may_share(value: Any) -> bool:
    """Return whether a value can have mutable objects in common with another variable."""
    kind = type(value)
    if kind is FunctionType:
        return home_of(value) == "__main__" and bool(value.__closure__ or value.__defaults__)
    if issubclass(kind, type):
        return home_of(value) == "__main__"
    return not issubclass(kind, (*CODE, *_IMMUTABLE))


def is_plain(value: Any) -> bool:
    """Return whether a value is immutable and short enough to be recorded as text."""
    kind = type(value)
    if kind is str:
        return len(value) < _LONGEST_PLAIN
    if kind is int:
        return bool(value.bit_length() < _LONGEST_PLAIN)
    return kind is not bytes and issubclass(kind, _IMMUTABLE)
