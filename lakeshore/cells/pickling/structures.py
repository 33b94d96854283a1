"""Save objects by their structure where their own pickles would change them.

A class's *hooks*, such as ``__getstate__``, often export the object, or build a new one from some of its
attributes. The *structure* of an instance of a Python class is exact: the content of its built-in base, its
``__dict__`` and its slots. Saves and snapshots use it, unless the hooks are needed:

- for state that is native, that cannot be pickled, or that is only valid in this process;
- for state outside the object, which the hooks add to its attributes or keep in a format of their own;
- to look the object up, as a function or ``__new__`` may do for a logger or a symbol.

Such an object still gets back those of its other attributes that can be saved.
"""

from __future__ import annotations

import collections
import copy
import functools
import io
import re
import weakref
from collections.abc import Callable, Iterable, Mapping
from itertools import starmap
from types import FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_standard_or_ours, is_users_definition
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.credentials import is_possible_credential, suggests_credential
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cells import arrays, updates
from lakeshore.cells.bulks.reading import is_named_tuple
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.changes import NoHash, try_to_read
from lakeshore.cells.pickling.picklers import Probe, VariablePickler, is_plain, runs_code_on_loading
from lakeshore.cells.pickling.reducers import TRUSTED
from lakeshore.cells.pickling.reductions import NEW_OBJECT, Call, Reduction, state_of
from lakeshore.cells.pickling.states import is_python_object
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resume.features import CLASSES
from lakeshore.functions.pickler import Culprit

_IMMUTABLE: Final = (str, bytes, int, float, tuple)
_BASES: Final = (collections.defaultdict, *updates.CONTAINERS, *_IMMUTABLE, object)
_HOOKS: Final = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_LOCAL_NAME: Final = re.compile(r"(^|_)(fd|fileno|pid|handle|ptr|hash|key)(_|$)", re.IGNORECASE)
"""The attributes that a hook may omit since they must not leave the process, although they can be pickled."""


class _Class(NamedTuple):
    """What decides how the instances of a class are saved.

    Attributes
    ----------
    base : type or None
        The built-in base, or None if only the hooks can make an instance.
    hooks : set of str
        The hooks that the class adds to that base.
    known : set of str
        The names and strings in the code of those hooks.
    """

    base: Any
    hooks: set[str]
    known: set[str]
    has_users_hooks: bool


def _examine(kind: type) -> _Class:
    owners = [owner for owner in kind.__mro__ if owner not in (*_BASES, collections.Counter)]
    hooks = {(owner, name): vars(owner)[name] for owner in owners for name in _HOOKS if name in vars(owner)}
    codes = [hook.__code__ for hook in hooks.values() if type(hook) is FunctionType]
    known = {name for code in codes for name in bytecode.identifiers(code) | bytecode.string_literals(code)}
    base = next(base for base in _BASES if issubclass(kind, base))
    is_python = is_users_definition(kind) if base in _IMMUTABLE else is_python_object(kind)
    may_be_shared = any("__new__" in vars(owner) and not is_users_definition(owner) for owner in owners)
    may_own_resource = hooks and hasattr(kind, "__del__")
    is_free = is_python and not may_be_shared and not may_own_resource
    has_users_hooks = all(is_users_definition(owner) for owner, _ in hooks)
    return _Class(base if is_free else None, {name for _, name in hooks}, known, has_users_hooks)


class Structures:
    """Provides the `Table.refine` of one save or snapshot."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._examine: Callable[[Any], _Class] = functools.cache(_examine)
        self._chosen = (passes.current() or passes.Pass()).structured
        self._rebuilt: set[type] = set()  # their hooks are known to call the constructor, and may be slow
        self._trial: Probe | None = None
        self._is_trying = False  # a trial starts no further one, since a pickler is not reentrant
        self._failed: dict[int, object] = {}

    def refine(self, obj: Any, reduced: Any, pickler: VariablePickler) -> Any:
        """Return how to save an instance. `reduced` is NotImplemented unless it has a reducer."""
        kind = type(obj)
        if self._is_trying and _is_tied_to_process(obj):
            raise Culprit("only the hooks of its owner can make it again")
        if _is_exact(obj) or kind in pickler.dispatch_table or id(obj) in self._table.numbers:
            return reduced
        cls = self._examine(kind)
        if cls.base is None and not attributes_of(obj):
            return reduced
        if reduced is NotImplemented and (cls.hooks or (cls.base and runs_code_on_loading(kind))):
            return self._choose(obj, cls)
        has_plain_reducer = reduced is not NotImplemented and reduced[0] is NEW_OBJECT
        return self._completed(obj, reduced, cls, {}) if has_plain_reducer else reduced

    def _choose(self, obj: Any, cls: _Class) -> Any:
        """Choose between structure and hooks. A trial takes the hooks, on which the object can fall back."""
        kind = type(obj)
        attributes = {**attributes_of(obj), **updates.slot_values(obj)}
        avoids_hooks = kind in self._rebuilt or _avoids_hooks(cls, attributes)
        if id(obj) in self._chosen or (avoids_hooks and self._accepts(obj, cls, attributes)):
            return structure(obj, cls.base)
        try:
            reduced = obj.__reduce_ex__(5)
        except (NotImplementedError, AssertionError, AttributeError):  # unlike others, these are no refusals
            if not self._accepts(obj, cls, attributes):
                raise
            return structure(obj, cls.base)
        if self._is_trying or _has_more_than_attributes(kind, reduced, attributes):
            return self._completed(obj, reduced, cls, {})
        state = state_of(reduced)
        omitted = {name: value for name, value in attributes.items() if state.get(name, MISSING) is not value}
        if omitted and self._accepts(obj, cls, omitted):
            if reduced[0] is kind:
                self._rebuilt.add(kind)
            return structure(obj, cls.base)
        # An omitted flag may describe the part that cannot be saved, so it stays as the hooks set it.
        parts = {name: value for name, value in omitted.items() if type(value) not in ATOMS}
        is_only_loaded = cls.has_users_hooks and cls.hooks == {"__setstate__"}
        return self._completed(obj, reduced, cls, attributes if is_only_loaded else parts)

    def _accepts(self, obj: object, cls: _Class, attributes: Mapping[str, Any]) -> bool:
        """Return whether an object can be saved by its structure, as far as these attributes decide it."""
        if cls.base is None or (cls.hooks and any(starmap(self._is_local, attributes.items()))):
            return False
        if self._is_trying or (cls.base is object and not cls.hooks):
            return True  # the attributes are pickled in any case
        if all(map(self._can_save, attributes.values())):
            self._chosen[id(obj)] = obj
        return id(obj) in self._chosen

    def _completed(self, obj: object, reduced: Any, cls: _Class, parts: Mapping[str, Any]) -> Any:
        """Add some `parts` to a reduction, and the attributes that the hooks do not know."""
        padded: Reduction = (*reduced, *[None] * 6)
        make, arguments, state, list_items, dict_items, setter = padded[:6]
        is_made_by_call = isinstance(reduced, str) or (state is None and cls.known)
        has_slots = type(state) is tuple and "__setstate__" not in cls.hooks
        if self._is_trying or setter or is_made_by_call or has_slots:
            return reduced
        attributes = dict(attributes_of(obj))
        named = state_of(reduced)
        unknown = attributes.keys() - {*named, *named.get("__dict__", ())} - cls.known
        wanted = {name for name in unknown if not _is_internal(type(obj), name)}
        if len(arguments) == 1 and not hasattr(type(obj), "__del__"):  # it is new, and owns no resource
            wanted.update(parts)
        added = {
            name: value
            for name, value in attributes.items()
            if name in wanted and not self._is_local(name, value) and self._can_save(value)
        }
        return (make, arguments, (state, added), list_items, dict_items, complete) if added else reduced

    def _is_local(self, name: str, value: Any) -> bool:
        """Return whether an attribute is left to the hooks even if it can be pickled."""
        kind = type(value)
        has_ids = kind is dict and any(type(key) is int and key >> 32 and not key % 16 for key in value)
        if has_ids or (value is not None and _LOCAL_NAME.search(str(name))):
            return True
        if suggests_credential(str(name)) and is_possible_credential(str(name), value):
            return True
        is_data = self._table.is_constant(kind) or arrays.is_array(value) or arrays.is_tensor(value)
        is_known = is_data or issubclass(kind, (type, *_IMMUTABLE)) or CLASSES.for_class(kind)
        return not (is_known or is_standard_or_ours(str(kind.__module__)) or is_python_object(kind))

    def _can_save(self, value: object) -> bool:
        """Try to pickle a value. The trials share a probe, since all parts of a graph lead to the others."""
        if type(value) in ATOMS or id(value) in self._failed:
            return id(value) not in self._failed
        if self._trial is None:
            table = copy.copy(self._table)
            table.self_pickled = None
            self._trial = Probe(table, arrays.Anchors(), hasher=NoHash())
        self._is_trying = True
        try:
            can_save = try_to_read(self._trial, (value,))
        finally:
            self._is_trying = False
        if not can_save:
            self._failed[id(value)] = value
            self._trial = None
        return can_save


def _is_tied_to_process(obj: Any) -> bool:
    """Return whether an object is a sentinel, a weak reference with a callback, or a client."""
    kind = type(obj)
    return bool(
        kind is object or (issubclass(kind, weakref.ref) and obj.__callback__) or CLIENTS.for_class(kind)
    )


def _is_internal(kind: type, name: str) -> bool:
    """Return whether an attribute is private to a library, or the result of a cached property."""
    is_private = str(name).startswith("_") and not is_users_definition(kind)
    return is_private or hasattr(getattr(kind, str(name), None), "__get__")


def _is_exact(obj: object) -> bool:
    """Return whether the usual pickle of an object is known to be right."""
    kind = type(obj)
    if is_standard_or_ours(str(kind.__module__)) and not is_users_definition(kind):
        return kind is not collections.Counter or not vars(obj)
    return TRUSTED.for_class(kind) or is_named_tuple(kind) or type(kind).__hash__ is None


def _avoids_hooks(cls: _Class, attributes: Mapping[str, Any]) -> bool:
    """Return whether to try the structure before calling the hooks, which may load or change the object."""
    has_users_state = cls.has_users_hooks and cls.hooks - {"__setstate__"} == {"__getstate__"}
    has_file = any(type(value) in (io.BufferedReader, io.BytesIO) for value in attributes.values())
    return not cls.hooks or has_file or (has_users_state and bool(attributes))


def _has_more_than_attributes(kind: type, reduced: Any, attributes: Mapping[str, Any]) -> bool:
    """Return whether a reduction may look the object up, or may have state from outside of it."""
    if reduced[0] is kind:
        return type(type(kind).__call__) is FunctionType
    state = state_of(reduced)
    has_more = any(type(state[name]) is not bool for name in state.keys() - attributes.keys())
    return reduced[0] is not NEW_OBJECT or not state or has_more


def structure(obj: Any, base: Any) -> Reduction:
    """Reduce an object to the content of its built-in base, its attributes and its slots."""
    arguments = base.__getnewargs__(obj) if base in _IMMUTABLE else ()
    slots = updates.slot_values(obj)
    items: object = list(base.__iter__(obj)) if issubclass(base, updates.CONTAINERS) else None
    if issubclass(base, dict):
        items = Call(zip, (items, list(base.values(obj))))
    if base is collections.defaultdict:
        slots["default_factory"] = obj.default_factory
    elif base is collections.deque:
        arguments = (), obj.maxlen
    attributes = dict(attributes_of(obj))
    # In a cycle, it may become a key before it is filled.
    has_hash = type(type(obj).__hash__) is FunctionType
    keys = [
        {name: value for name, value in each.items() if has_hash and is_plain(value)}
        for each in (attributes, slots)
    ]
    return blank, (type(obj), base, arguments, *keys), (attributes, slots, items), None, None, fill


def blank(
    kind: type, base: Any, arguments: tuple[Any, ...], attributes: dict[str, Any], slots: dict[str, Any]
) -> Any:
    """Make an instance with the values that its hash may need, without running the code of its class."""
    obj = base.__new__(kind, *arguments)
    if base is collections.deque:
        base.__init__(obj, *arguments)
    fill(obj, (attributes, slots, None))
    return obj


def fill(obj: object, state: tuple[dict[str, Any], dict[str, Any], Iterable[Any] | None]) -> None:
    """Give the result of `blank` its attributes, slots and items."""
    attributes, slots, items = state
    if attributes:
        updates.set_items(attributes_of(obj), attributes.items())
    updates.set_slots(obj, slots)
    if items is not None:
        updates.set_items(obj, items)


def complete(obj: Any, saved: tuple[Any, dict[str, Any]]) -> None:
    """Give an object the state from its hooks, and then the attributes that they would lose."""
    state, added = saved
    if state is not None:
        set_state = obj.__setstate__ if hasattr(type(obj), "__setstate__") else vars(obj).update
        set_state(state)
    vars(obj).update(added)
