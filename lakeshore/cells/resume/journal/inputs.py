"""The inputs of calls: their arguments, and all variables that their code can reach from there."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import functools
import inspect
import io
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from types import CodeType, CoroutineType
from typing import Any, Final

from blake3 import blake3

from lakeshore.analysis import bytecode, dynamic, imports
from lakeshore.analysis.modules import is_own
from lakeshore.analysis.parts import CACHED_FUNCTION
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.cells import arrays
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.input_digests import InputProbe
from lakeshore.cells.pickling.picklers import TooLarge
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.features import SUPPORT
from lakeshore.cells.resume.obstacles import NotKept
from lakeshore.cells.resume.process import omissions
from lakeshore.cells.resume.process.addresses import address_of
from lakeshore.cells.resume.process.user_code import Code, is_users
from lakeshore.cells.updates import set_items
from lakeshore.functions.capture import type_name
from lakeshore.functions.uses import module_of

TOO_SLOW: Final = "recording them would have taken more than 5 % of the time"
_BYTES_A_SECOND: Final = 1e9
_MOST_ARGUMENTS: Final = 32
_SMALL_BYTES: Final = 2000
_LOCKS: Final = (_thread.LockType, _thread.RLock, threading.Semaphore, asyncio.Lock, asyncio.Semaphore)
_CHANNELS: Final = (queue.Queue, threading.Barrier, asyncio.Queue, asyncio.Barrier, asyncio.Condition)
"""Other code waits for what calls do to these, and then undoes it."""


class Arguments(tuple[Any, ...]):
    """Positional arguments, followed by the names and values of the others."""

    __slots__ = ()

    @classmethod
    def of(cls, /, *args: Any, **kwargs: Any) -> Arguments:
        """Return the arguments of this call."""
        return cls((*args, *kwargs.items()))


class _StateProbe(InputProbe):
    """Leaves out the objects that only coordinate calls or show their progress."""

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if issubclass(kind, _CHANNELS):
            raise NotKept(f"they use a {type_name(obj)}")
        if issubclass(kind, _LOCKS) or libraries.is_active_bar(obj) or obj is sys.stdout or obj is sys.stderr:
            return str, (kind.__name__,)
        if issubclass(kind, io.IOBase) and not issubclass(kind, (io.BytesIO, io.StringIO)) and not obj.closed:
            raise NotKept("they use an open file")
        if kind is CACHED_FUNCTION and is_users(obj):
            omissions.check_cache(obj)
            return tuple, ([obj.__wrapped__],)
        if kind is CodeType:
            self.all_codes.append(obj)
        n_files = len(self.files)
        reduced = super().reducer_override(obj)
        if libraries.is_instance(obj, "sqlite3", "Connection"):  # its pickle does not show what was written
            return tuple, ([obj.total_changes, *reduced[1:3]],)
        if len(self.files) > n_files and CLIENTS.for_class(kind):
            raise NotKept(f"they use a {type_name(obj)}, which writes files")
        return reduced

    @functools.cached_property
    def all_codes(self) -> list[CodeType]:
        """The code in the value, including that of coroutines."""
        return []


@dataclass(eq=False)
class Input:
    """An argument or a variable, as it was when it was read.

    Attributes
    ----------
    key : int or str
        The `id` of an argument, or else what messages call the input.
    objects : dict
        Its mutable parts by their `id`, each after an index that is the same in every attempt.
    reached : dict
        For the variables and modules that its code uses, their keys and the functions that return them.
    packages, identifiers : set of str
        The packages that it refers to, and the names in its code.
    row : dict or None
        A shallow copy of an argument that is a dict.
    is_small : bool
        Whether it is data that can be compared after every call, before the cell could undo a change.
    n_users : int
        The number of running calls that have it.
    is_shared : bool
        Whether it serves many calls, and is therefore only compared once for each batch.
    """

    key: int | str
    get: Callable[[], Any]
    digest: bytes
    objects: dict[int, tuple[int, Any]]
    arrays: list[Any]
    reached: dict[str, Callable[[], Any]] = field(default_factory=dict)
    packages: set[str] = field(default_factory=set)
    identifiers: set[str] = field(default_factory=set)
    row: dict[Any, Any] | None = None
    is_small: bool = False
    n_users: int = 0
    is_shared: bool = False
    has_changed: bool = False

    @functools.cached_property
    def by_index(self) -> dict[int, Any]:
        """The `objects` by their indexes."""
        return dict(self.objects.values())

    def change(self) -> NotKept:
        """Return the error for the calls during which it has changed."""
        return NotKept(f"{_subject(self.key, self.get())} changed while they ran")


def _subject(key: int | str, value: object) -> str:
    if isinstance(key, str):
        return key
    return "the state of their function" if callable(value) else f"an argument ({type_name(value)})"


def parts_of(value: Any) -> Iterator[Any]:
    """Split an item into the objects that other calls may have too, so that each is read only once."""
    kind = type(value)
    if kind is CoroutineType:
        names = value.cr_frame.f_globals
        home = sys.modules.get(names.get("__name__", ""))
        variables = inspect.getcoroutinelocals(value)
        yield from parts_of(Arguments((value.cr_code, home if is_own(home) else None, *variables.values())))
    elif kind is functools.partial:
        yield from parts_of(Arguments.of(value.func, *value.args, **value.keywords))
    elif kind is Arguments or (kind is tuple and len(value) <= _MOST_ARGUMENTS):
        yield len(value)
        for each in value:
            yield from parts_of(each)
    else:
        yield value


class Inputs:
    """The inputs of the running calls of one series."""

    def __init__(self, namespace: dict[str, Any], *, is_concurrent: bool) -> None:
        self._is_concurrent = is_concurrent
        self._previous: dict[int, Any] = {}  # the arguments of the previous concurrent call, by `id`
        self._namespace = namespace
        self.table = Table(namespace)
        self._known: dict[int | str, Input] = {}

    def acquire(self, shared: list[Any], own: list[Any], seconds: float) -> tuple[bytes, list[Input]]:
        """Return the digest and the inputs of a call with these parts, within some processor time."""
        deadline = time.thread_time() + seconds
        digest = blake3()
        found: dict[int | str, Input] = {}
        for index, part in enumerate((*shared, *own)):
            if type(part) in ATOMS:
                digest.update(f"{part!a},".encode())
                continue
            each = found[id(part)] = self._input(id(part), functools.partial(_same, part), deadline)
            each.is_shared |= index < len(shared) or each.n_users > 0 or id(part) in self._previous
            digest.update(each.digest)
        waiting = [{"an open figure": _open_objects}, *(each.reached for each in found.values())]
        while waiting:
            for key, get in waiting.pop().items():
                if key not in found:
                    each = found[key] = self._input(key, get, deadline)
                    each.is_shared = True
                    digest.update(each.digest)
                    waiting.append(each.reached)
        for each in found.values():
            each.n_users += 1
        self._known |= found
        if self._is_concurrent:  # a sequential caller may fill the same object with each item
            self._previous = {id(part): part for part in own}
        return digest.digest(16), list(found.values())

    def release(self, inputs: Iterable[Input]) -> None:
        """End a call. Its own arguments are read anew for the next, since the caller may reuse them."""
        for each in inputs:
            each.n_users -= 1
            if not each.is_shared:
                self._known.pop(each.key, None)

    def compare(self, inputs: Iterable[Input]) -> None:
        """Read inputs again, and mark those that have changed."""
        for each in inputs:
            if each.has_changed:
                continue
            each.has_changed = True
            with contextlib.suppress(NotKept):
                each.has_changed = self._read(each.key, each.get, float("inf")).digest != each.digest
            if each.has_changed:
                self._known.pop(each.key, None)

    def edits(self, inputs: list[Input]) -> dict[int, dict[Any, Any]]:
        """Return the new items of each row that a call has only assigned to, by its index in `inputs`."""
        edited = {}
        for place, each in enumerate(inputs):
            if each.has_changed and not each.is_shared and each.row is not None:
                before = self._read(each.key, functools.partial(_same, each.row), float("inf"))
                if before.digest == each.digest:
                    edited[place] = each.get().copy()
        return edited

    def apply(self, edits: dict[int, dict[Any, Any]], inputs: list[Input]) -> None:
        """Repeat the `edits` of an earlier attempt."""
        for place, items in edits.items():
            set_items(inputs[place].get(), list(items.items()))
            self.compare([inputs[place]])

    def are_in_use(self) -> bool:
        """Return whether a call is running."""
        return any(each.n_users for each in self._known.values())

    def forget(self) -> None:
        """Read all inputs anew for the next call, since the cell itself may change them until then."""
        self._known.clear()
        self._previous = {}

    def _input(self, key: int | str, get: Callable[[], Any], deadline: float) -> Input:
        return self._known.get(key) or self._read(key, get, deadline)

    def _read(self, key: int | str, get: Callable[[], Any], deadline: float) -> Input:
        value = get()
        probe = _StateProbe(self.table, arrays.Anchors(), (deadline - time.thread_time()) * _BYTES_A_SECOND)
        try:
            with transient_pass(deadline):
                probe.dump(value)
                omissions.check_pickles(obj for _, obj in probe.seen.values())
        except TooLarge:
            raise NotKept(TOO_SLOW) from None
        except NotKept:
            raise
        except Exception:  # noqa: BLE001 - a user's object may raise anything
            raise NotKept(f"{_subject(key, value)} cannot be pickled in full") from None
        found = Input(key, get, probe.digest, probe.seen, probe.arrays)
        found.is_small = probe.size < _SMALL_BYTES and not callable(value) and not inspect.ismodule(value)
        found.row = value.copy() if type(value) is dict and isinstance(key, int) else None
        modules = set(probe.modules)
        for code in probe.all_codes:
            self._follow(code, found)
            modules.update(each.module for each in imports.all_imports(code))
        found.packages = {package_of(name) for name in (*modules, *probe.used, module_of(value))}
        for package in found.packages:
            if has_trait(package, Trait.HAS_DEFAULT_DATABASE):
                raise NotKept(f"they may change the database of {package}")
        found.identifiers = {name for code in probe.all_codes for name in bytecode.identifiers(code)}
        for name in sorted(modules):
            if is_own(sys.modules.get(name)):
                found.reached[f"the module `{name}`"] = functools.partial(sys.modules.get, name)
        return found

    def _follow(self, code: CodeType, found: Input) -> None:
        if dynamic.reads_any_global(code):
            raise NotKept(f"`{code.co_name}` may use any variable")
        if bytecode.identifiers(code) & {"acquire", "release"} == {"release"}:
            raise NotKept(f"`{code.co_name}` may release a lock that other code waits for")
        for name in sorted(bytecode.globals_read(code) | bytecode.globals_assigned(code)):
            found.reached[f"`{name}`"] = functools.partial(self._namespace.get, name)
        located = Code(code, self._namespace)
        for assigned in located.effects.assigned:
            if (address := address_of(assigned, located)) is not None:
                found.reached[f"`{address}`"] = address.read


def _same(value: Any) -> Any:
    return value


def _open_objects() -> list[Any]:
    return [obj for support in SUPPORT.active() for obj in support.open_objects()]


@contextlib.contextmanager
def transient_pass(deadline: float = float("inf")) -> Iterator[None]:
    """Read values without keeping copies of a device's memory. Raise `TooLarge` at a `time.thread_time`."""

    def check(needed_bytes: int) -> None:
        if time.thread_time() + needed_bytes / _BYTES_A_SECOND > deadline:
            raise TooLarge

    with passes.one_pass() as this_pass:
        this_pass.is_transient = True
        this_pass.on_step = check
        yield
