"""Record how each variable of a notebook was computed, statement by statement.

After a restart, ``model = Net()`` has different weights than before. The record distinguishes this harmless
difference, which an unseeded generator explains, from one that is caused by changed code or data. It is only
consulted for values whose content differs.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import os
import pkgutil
import random  # noqa: TID251 - to observe its seeding
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.cells import environment, generators
from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access, Stamp

_SMALL_FILE: Final = 1 << 20
"""A file up to this size is compared by content, and a larger one by size and time."""
_MOST_FILES: Final = 1000
"""A statement that reads more files than this is treated as having unknown inputs."""
_LONGEST_PLAIN: Final = 1000
_PLAIN: Final = (type(None), bool, int, float, complex, str, bytes, PurePath)
_CODE: Final = (ModuleType, FunctionType, BuiltinFunctionType, type)
_LOADS: Final = frozenset({"LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS"})
_CHANGING: Final = frozenset(
    {
        "STORE_ATTR",
        "STORE_SUBSCR",
        "STORE_SLICE",
        "DELETE_ATTR",
        "DELETE_SUBSCR",
        "GET_ITER",
        "UNPACK_SEQUENCE",
    }
    | {"UNPACK_EX", "LIST_EXTEND", "CONTAINS_OP", "BEFORE_WITH", "LOAD_SPECIAL", "GET_AWAITABLE"}
)
"""Operations that change an object, or may advance an iterator."""
_LOOKING: Final = frozenset({"print", "display", "repr", "str", "len", "type", "id", "float", "int", "round"})
"""Builtins that do not modify their arguments."""
_TRAITS: Final = {
    "seeds": re.compile("seed|set_?state", re.IGNORECASE),
    "reads the clock": re.compile(r"^(time(_ns)?|(utc)?now|today|strftime|localtime|gmtime|ctime|getpid)$"),
}
"""Effects that raise no audit event, by the names that suggest them. A false match only prevents reuse."""
WORD: Final = re.compile(r"[^\W\d]\w*")


def _digest(*parts: object) -> bytes:
    return blake3(repr(parts).encode("utf-8", "backslashreplace")).digest(16)


@dataclass(slots=True)
class _Group:
    """Variables that may share objects, and a digest of all statements that have used one of them."""

    history: bytes
    merged: _Group | None = None

    def newest(self) -> _Group:
        group = self
        while group.merged is not None:
            group = group.merged
        self.merged = None if group is self else group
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
        What calling it may involve: the globals that it reads, the strings in its code, and its `_TRAITS`.
    content : bytes or None
        The digest of its value, computed when it is first needed as a source.
    """

    origin: bytes
    value_id: int
    group: _Group
    draws: frozenset[bytes] = frozenset()
    is_opaque: bool = False
    sources: dict[str, Entry] = field(default_factory=dict)
    reads: frozenset[str] = frozenset()
    texts: frozenset[str] = frozenset()
    traits: frozenset[str] = frozenset()
    content: bytes | None = None

    @property
    def history(self) -> bytes:
        """A digest of all statements that may have changed it in place."""
        return self.group.newest().history


class _Statement(NamedTuple):
    """The result of analyzing a statement's bytecode."""

    digest: bytes
    loads: frozenset[str]
    stores: frozenset[str]
    later: frozenset[str]  # the globals of the functions that it defines
    texts: frozenset[str]
    imports: tuple[str, ...]
    traits: frozenset[str]
    only_assigns: bool
    only_looks: bool  # it changes no object


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for const in code.co_consts:
        if isinstance(const, CodeType):
            yield from _codes(const)


def _constant(const: object) -> object:
    if isinstance(const, frozenset):
        return sorted(map(repr, const))
    return hex(const) if type(const) is int else None if isinstance(const, CodeType) else const


def _read(code: CodeType) -> _Statement:
    codes = list(_codes(code))
    own, *inner = ([(i.opname, i.argval) for i in dis.get_instructions(each)] for each in codes)
    later = {name for each in inner for op, name in each if op in _LOADS or op == "STORE_GLOBAL"}
    loads = {name for op, name in own if op in _LOADS}
    texts = frozenset(const for each in codes for const in each.co_consts if type(const) is str)
    words = [name for each in codes for name in each.co_names]
    is_magic = "get_ipython" in loads
    if is_magic:  # its Python code is in string constants
        words += [word for text in texts for word in WORD.findall(text)]
        loads |= set(words)
    ops = {op for op, _ in own}
    n_calls = sum(op in ("CALL", "CALL_KW", "CALL_FUNCTION_EX") for op, _ in own)
    is_changing = not ops.isdisjoint(_CHANGING) or any(
        i.opname == "BINARY_OP" and i.argrepr.endswith("=") for i in dis.get_instructions(code)
    )
    stores = frozenset(name for op, name in own if op in ("STORE_NAME", "STORE_GLOBAL"))
    return _Statement(
        _digest([(each.co_code, each.co_names, list(map(_constant, each.co_consts))) for each in codes]),
        frozenset(loads),
        stores,
        frozenset(later),
        texts,
        tuple(name for op, name in own if op == "IMPORT_NAME" and name),
        frozenset(trait for trait, pattern in _TRAITS.items() if any(map(pattern.search, words))),
        bool(stores) and ops.isdisjoint(("FOR_ITER", "POP_TOP", "STORE_SUBSCR", "STORE_ATTR")),
        not inner
        and not is_changing
        and n_calls == sum(op in _LOADS and name in _LOOKING for op, name in own),
    )


class _Start(NamedTuple):
    """The state before a statement: what it may read, and the generators."""

    statement: _Statement
    read: dict[str, Entry | None]
    plain: dict[str, str]
    texts: frozenset[str]
    traits: frozenset[str]
    generators: dict[str, Any]


@dataclass(slots=True)
class _Seen:
    """What a statement did while it ran."""

    set_by_imports: set[str]
    files: dict[str, Stamp] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    is_opaque: bool = False
    has_entropy: bool = False
    thread: int = field(default_factory=threading.get_ident)
    job: tuple[str, list[str], list[str]] | None = None

    def note(self, access: Access, path: str) -> None:
        if access == "import's setting":
            self.set_by_imports.add(path)
        elif access == "setting":
            self.set_by_imports.discard(path)
        elif path != NEW_ID_EVENT and _is_in_background():
            return
        elif access in ("write", "append"):
            self.written.add(path)
        if (
            access not in ("read", "outside")
            or path in self.files
            or path in self.written
            or accesses.is_importing()
        ):
            return
        if access == "outside" or len(self.files) >= _MOST_FILES:
            self.is_opaque = True
        else:
            self.files[path] = _stamp(path)


def _is_in_background() -> bool:
    """Return whether this is one of lakeshore's threads, such as a worker, which run beside any statement.

    Other threads may work for the statement, so their accesses count as its own.
    """
    return threading.current_thread().name.startswith("lakeshore-")


def _stamp(path: str) -> accesses.Stamp:
    stamp = accesses.stamp(path, _SMALL_FILE)
    return stamp[2:] if stamp and stamp[2] is not None else stamp


class _Entropy:
    """A wrapper for `os.urandom` that reports each call."""

    def __init__(self, urandom: Callable[[int], bytes], report: Callable[[], None]) -> None:
        functools.update_wrapper(self, urandom)
        self._urandom, self._report = urandom, report

    def __call__(self, size: int, /) -> bytes:
        self._report()
        return self._urandom(size)

    def __reduce__(self) -> Any:
        return pkgutil.resolve_name, ("os:urandom",)


class Lineage:
    """The record of one shell, kept from `start` to `stop`.

    Attributes
    ----------
    entries : dict
        The record of each variable, by name.
    imports : dict
        The modules that the notebook has imported, in order, as keys.
    seeded : set of str
        The global generators that were given a seed.
    set_by_imports : set of str
        The environment variables that modules have set. A worker gets them by importing those modules.
    """

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self.entries: dict[str, Entry] = {}
        self.imports: dict[str, None] = {}
        self.seeded: set[str] = set()
        self.set_by_imports: set[str] = set()
        self._seen: _Seen | None = None
        self._stack = contextlib.ExitStack()

    def start(self) -> None:
        """Record each statement that the shell runs from now on."""
        shell, run_code = self._shell, self._shell.run_code

        @functools.wraps(run_code)
        async def recorded(code: CodeType, *args: Any, **kwargs: Any) -> Any:
            if self._seen is not None:  # within another statement, such as `%%capture`
                return await run_code(code, *args, **kwargs)
            with self._recording(code):
                return await run_code(code, *args, **kwargs)

        shell.run_code = recorded
        self._stack.callback(setattr, shell, "run_code", run_code)
        # `numpy.random.default_rng()` takes its seed through the first, `uuid.uuid4()` through the second.
        for owner, name in ((random, "_urandom"), (os, "urandom")):
            self._stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, _Entropy(getattr(owner, name), self._note_entropy))

    def _note_entropy(self) -> None:
        seen = self._seen
        if seen is not None and seen.thread == threading.get_ident() and not accesses.is_importing():
            seen.has_entropy = True

    def stop(self) -> None:
        """Stop recording."""
        self._stack.close()

    def entry(self, name: str) -> Entry | None:
        """Return the record of a variable, or None if unrecorded code has assigned it since."""
        entry, values = self.entries.get(name), self._shell.user_ns
        return entry if entry is not None and name in values and id(values[name]) == entry.value_id else None

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return name in self.seeded or generators.GENERATORS[name].is_seeded(sys.modules[name])

    def note_job(self, id: str, assigned: Iterable[str], given: Iterable[str]) -> None:
        """Record the running statement as job `id`, which read `given` and assigned `assigned`."""
        if self._seen is not None:
            self._seen.job = id, list(assigned), list(given)

    @contextlib.contextmanager
    def _recording(self, code: CodeType) -> Iterator[None]:
        seen = self._seen = _Seen(self.set_by_imports)
        start = None
        with self._never_failing():
            start = self._start(_read(code))
        try:
            with accesses.watching(seen.note):
                yield
        finally:
            self._seen = None
        if start is not None:
            with self._never_failing():
                self._end(start, seen)

    @contextlib.contextmanager
    def _never_failing(self) -> Iterator[None]:
        """Forget all variables if the block fails: a plain cell must run whatever happens to its record."""
        try:
            yield
        except Exception:  # noqa: BLE001 - such as a working directory that is gone
            self.entries.clear()

    def _start(self, statement: _Statement) -> _Start:
        names, texts, traits = self._reach(statement)
        values = self._shell.user_ns
        plain = {name: str(values[name]) for name in names if _is_plain(values.get(name, self))}
        read = {name: self.entry(name) for name in sorted(names) if name in values}
        only_looks = statement.only_looks and _LOOKING.isdisjoint(read)
        return _Start(
            statement._replace(only_looks=only_looks), read, plain, texts, traits, generators.states()
        )

    def _end(self, start: _Start, seen: _Seen) -> None:
        statement, read, plain, texts, traits, before = start
        values = self._shell.user_ns
        if seen.job is not None:  # the job's id replaces the inputs, and lakeshore's own activity is ignored
            job, assigned, given = seen.job
            read = {name: self.entry(name) for name in sorted(given) if name in values}
            statement = statement._replace(stores=frozenset(assigned), digest=job.encode())
            seen, plain, texts, traits = _Seen(set()), {}, frozenset(), traits & {"seeds"}
        changed = {name: state for name, state in generators.states().items() if state != before.get(name)}
        if statement.imports:  # a generator that was just loaded has drawn nothing
            changed = {name: state for name, state in changed.items() if name in before}
        self.seeded |= {
            name
            for name, state in changed.items()
            if "seeds" in traits or generators.was_just_seeded(name, state)
        }
        self.imports |= dict.fromkeys(statement.imports)
        for path in accesses.named_in([*texts, *plain.values()]) - seen.files.keys() - seen.written:
            seen.files[path] = _stamp(path)
        inputs = [
            (name, plain[name] if name in plain and not (entry and entry.draws) else entry and entry.origin)
            for name, entry in read.items()
        ]
        seeded = [(name, state) for name, state in changed.items() if self.is_seeded(name)]
        environ = environment.named_in([*texts, *plain.values()])
        origin = _digest(statement.digest, inputs, sorted(seen.files.items()), seeded, environ)
        has_drawn = seen.has_entropy or len(seeded) < len(changed)
        self._add(
            statement,
            origin,
            read,
            has_drawn=has_drawn,
            is_opaque=seen.is_opaque or "reads the clock" in traits,
        )

    def _reach(self, statement: _Statement) -> tuple[set[str], frozenset[str], frozenset[str]]:
        """Return the names, strings and traits that a statement uses, directly or through functions."""
        names, todo = set[str](), [*statement.loads, *statement.later]
        texts, traits = statement.texts, statement.traits
        while todo:
            if (name := todo.pop()) not in names:
                names.add(name)
                if (entry := self.entries.get(name)) is not None:
                    todo += entry.reads
                    texts, traits = texts | entry.texts, traits | entry.traits
        return names, texts, traits

    def _add(
        self,
        statement: _Statement,
        origin: bytes,
        read: dict[str, Entry | None],
        *,
        has_drawn: bool,
        is_opaque: bool,
    ) -> None:
        """Record what a statement has assigned, and that it may have changed what it read."""
        values = self._shell.user_ns
        known = {name: entry for name, entry in read.items() if entry is not None}
        data = {name: entry for name, entry in known.items() if not issubclass(type(values.get(name)), _CODE)}
        mutable = {
            name: entry for name, entry in data.items() if not issubclass(type(values.get(name)), _PLAIN)
        }
        groups = {id(entry.group.newest()): entry.group.newest() for entry in mutable.values()}
        if statement.only_looks and not statement.stores:
            return
        histories = sorted(each.history for each in groups.values())
        group = _Group(
            histories[0] if statement.only_looks and len(groups) == 1 else _digest(origin, histories)
        )
        for each in groups.values():
            each.merged = group
        draws = frozenset([origin] if has_drawn else ()).union(*(entry.draws for entry in data.values()))
        unknown = (values.get(name) for name in read.keys() - known.keys())
        is_opaque = (
            is_opaque or any(entry.is_opaque for entry in data.values()) or any(map(_is_data, unknown))
        )
        sources = {name: source for entry in data.values() for name, source in entry.sources.items()}
        if draws and statement.only_assigns:
            sources |= {
                name: entry
                for name, entry in data.items()
                if not (entry.draws or _is_plain(values.get(name)))
            }
        if not statement.only_assigns:
            for name, entry in mutable.items():
                self.entries[name] = replace(
                    entry, draws=draws, is_opaque=is_opaque, sources=sources, content=None
                )
        reads = statement.later.union(*(entry.reads for entry in known.values()))
        for name in statement.stores & values.keys():
            is_code = bool(statement.later) and issubclass(type(values[name]), _CODE)
            self.entries[name] = Entry(
                origin,
                id(values[name]),
                group,
                draws,
                is_opaque,
                sources,
                reads,
                statement.texts if is_code else frozenset(),
                statement.traits if is_code else frozenset(),
            )


def _is_data(value: object) -> bool:
    """Return whether a value is data (not a module or function) that its text does not fully describe."""
    return not (_is_plain(value) or inspect.getattr_static(value, "__name__", None) is not None)


def _is_plain(value: Any) -> bool:
    """Return whether a value is immutable and short enough to be recorded as text."""
    kind = type(value)
    if not issubclass(kind, _PLAIN) or kind is bytes:
        return False
    return bool((len(value) if kind is str else value.bit_length() if kind is int else 0) < _LONGEST_PLAIN)
