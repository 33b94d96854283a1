"""Examine a value for a bounded time, to find its code and its strings, and whether it is cheap to hash."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, lazy_imports, modules, parts
from lakeshore.analysis.parsing import without_warnings
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.referents import referents_of
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.base import panics
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.cell_jobs.reuse.statement import digest_of_repr
from lakeshore.tracking.accesses import LONGEST_PATH

_BUDGET: Final = 6000
"""The cost of the largest small value, which takes a few milliseconds to hash. A number costs 1."""
_OBJECT_COST: Final = 5
_BYTES_PER_UNIT: Final = 512
_FIRST_ITEMS: Final = 100
"""How much is examined of a container that exceeds the budget."""
_HOOKS: Final = frozenset({"__reduce__", "__reduce_ex__", "__getstate__", "__getattribute__"})
_MOST_OBJECTS: Final = 2000
"""The limit of the search, which every small value is within."""
_FILE_DATABASES: Final = ("sqlite3", "apsw")
CODE: Final = (ModuleType, FunctionType, BuiltinFunctionType, type)


class Text(NamedTuple):
    """A string or a path in a value. `key` is its attribute or its key in a dict, if it has one."""

    key: str | None
    text: str


@dataclass(slots=True)
class Survey:
    """What is known about a value, or about the nearest parts of a large one.

    Attributes
    ----------
    definitions : list
        The user's functions, classes and modules that it refers to.
    kinds : dict
        The classes of its objects, by their `id`.
    is_connected : bool
        Whether it has a connection to a database server, whose driver raises no audit event.
    """

    cost: float = 0
    definitions: list[Any] = field(default_factory=list)
    texts: list[Text] = field(default_factory=list)
    kinds: dict[int, type] = field(default_factory=dict)
    has_set: bool = False
    is_connected: bool = False

    @property
    def is_small(self) -> bool:
        """Whether hashing the value takes little time, and has no side effects."""
        return self.cost <= _BUDGET


def home_of(value: Any) -> str:
    """Return the name of a module, or of the one that defines a function, a class or an instance's class."""
    kind = type(value)
    if kind is FunctionType:  # `functools.wraps` gives a library's wrapper the ``__module__`` of the user's
        return str(value.__globals__.get("__name__"))
    if issubclass(kind, ModuleType):
        return str(modules.namespace_of(value).get("__name__"))
    return str(getattr(value if issubclass(kind, CODE) else kind, "__module__", ""))


def is_users(definition: Any) -> bool:
    """Return whether a function, a class or a module belongs to the notebook or to the user's modules."""
    return modules.is_users_module(home_of(definition))


def survey(value: object, *, only_size: bool = False) -> Survey:
    """Examine a value without running any code of the user's. With `only_size`, stop once it is large."""
    surveyor = _Surveyor()
    surveyor.add_parts(None, [(None, value)])
    if type(value) in ATOMS:
        return surveyor.found
    search = Search(_MOST_OBJECTS, code=lambda each: list(_pickled_parts(each).values()), skips=_is_skipped)
    for kind, objects in search.by_class([value]):
        if not issubclass(kind, PurePath):
            surveyor.add_objects(kind, objects)
        if only_size and not surveyor.found.is_small:
            break
    if not search.is_complete:
        surveyor.found.cost += _BUDGET
    return surveyor.found


def _is_of_the_process(kind: type) -> bool:
    return kind is FrameType or parts.is_of_the_process(kind, "threading.", "ipywidgets.", "lakeshore.")


def _is_skipped(kind: type) -> bool:
    """Return whether the objects within instances are irrelevant to their digests."""
    contents = parts.CONTENTS.for_class(kind)
    if contents and contents.size_bytes:
        return contents.items is None and not is_users(kind)
    is_named = issubclass(kind, (PurePath, BuiltinFunctionType, parts.CACHED_FUNCTION))
    return is_named or _is_of_the_process(kind)


class _Surveyor:
    """Adds up the costs and collects the strings of the objects that a search finds."""

    def __init__(self) -> None:
        self.found = Survey()
        self._keys: dict[int, str | None] = {}  # the key under which each object was found, by its `id`
        self._attributes: dict[int, object] = {}  # these dicts count as parts of their instances
        self._n_parts = 0

    def add_objects(self, kind: type, objects: list[Any]) -> None:
        found = self.found
        if kind is dict and self._attributes:
            objects = [obj for obj in objects if id(obj) not in self._attributes]
        if not objects:
            return
        found.kinds[id(kind)] = kind
        found.cost += _OBJECT_COST * len(objects)
        found.has_set |= issubclass(kind, (set, frozenset))
        contents = parts.CONTENTS.for_class(kind)
        if kind is parts.container_base(kind):
            for obj in objects:
                self._add_items(obj, obj)
        elif issubclass(kind, DEFINITIONS):
            for obj in objects:
                self._add_definition(obj)
        elif kind is lazy_imports.LAZY_IMPORT:
            loaded = (sys.modules.get(lazy_imports.read(obj).module) for obj in objects)
            found.definitions += filter(modules.is_own, loaded)
        elif _is_of_the_process(kind):
            if not issubclass(kind, logging.Logger):  # that is pickled by its name
                found.cost += _BUDGET
        elif kind is bytearray:
            found.cost += sum(map(len, objects)) / _BYTES_PER_UNIT
        elif contents and contents.size_bytes:
            for obj in objects:
                self._add_data(obj, contents.size_bytes, contents.items(obj) if contents.items else ())
        elif kind is not CodeType and kind is not BuiltinFunctionType:
            self._add_instances(kind, objects)

    def add_parts(self, owner: object, named: Collection[tuple[Any, Any]]) -> None:
        """Add an object's references, each with its key. The items of a list have the key of that list."""
        found = self.found
        found.cost += len(named)
        self._n_parts += len(named)
        inherited = self._keys.get(id(owner))
        for name, part in named:
            kind = type(part)
            if kind is float or kind is int or part is None:
                continue
            key = name if type(name) is str and name else inherited
            if kind is str or kind is bytes:
                found.cost += len(part) // _BYTES_PER_UNIT
            if (kind is str and len(part) < LONGEST_PATH) or issubclass(kind, PurePath):
                found.texts.append(Text(key, str(part)))
            else:
                self._keys.setdefault(id(part), key)

    def _add_items(self, owner: object, container: Any) -> None:
        if self._n_parts > _BUDGET:
            return
        base = parts.container_base(type(container))
        length = base.__len__(container)
        if base in parts.MAPPINGS or length > _BUDGET:
            self.found.cost += length
        if base is dict and dict.__contains__(container, "__builtins__"):  # the globals of some code
            self.found.cost += _BUDGET
        if length:
            self.add_parts(owner, parts.first_items(container, _FIRST_ITEMS if length > _BUDGET else length))

    def _add_definition(self, definition: Any) -> None:
        if is_users(definition):
            self.found.definitions.append(definition)
            if issubclass(type(definition), ModuleType):  # its pickle would contain all its data
                self.found.cost += _BUDGET
        self.add_parts(definition, _pickled_parts(definition).items())

    def _add_data(self, obj: Any, size_bytes: Callable[[Any], float], items: Collection[Any]) -> None:
        try:
            self.found.cost += size_bytes(obj) / _BYTES_PER_UNIT
        except panics.or_errors():  # a sparse value has no size, and each library has its own error
            self.found.cost += _BUDGET
        self.found.cost += max(0, len(items) - _FIRST_ITEMS)
        self._add_items(obj, list(islice(items, _FIRST_ITEMS)))

    def _add_instances(self, kind: type, objects: list[Any]) -> None:
        for owner in kind.__mro__[:-1]:
            members = vars(owner)
            package = package_of(getattr(owner, "__module__", ""))  # a class of SWIG may have none
            # A plain cell must not run a way of pickling that may have side effects.
            is_harmless = package in sys.stdlib_module_names or has_trait(package, Trait.PICKLES_CHEAPLY)
            if "__next__" in members or not (is_harmless or _HOOKS.isdisjoint(members)):
                self.found.cost += _BUDGET
            if "cursor" in members and "commit" in members and package not in _FILE_DATABASES:
                self.found.is_connected |= not has_trait(package, Trait.IS_FILE_DATABASE)
        for obj in objects:
            attributes = parts.instance_dict(obj)
            self._attributes[id(attributes)] = attributes
            self.add_parts(obj, [(None, kind)])
            self._add_items(obj, attributes)
            if issubclass(kind, parts.CONTAINERS):
                self._add_items(obj, obj)
            elif not attributes:  # it has slots, or is written in C
                self._add_items(obj, referents_of(kind, obj))


def _pickled_parts(definition: Any) -> dict[Any, Any]:
    """Return the parts of the notebook's function or class. All others are pickled by name."""
    if issubclass(type(definition), ModuleType):
        return {}
    if home_of(definition) == "__main__":
        return parts_of_definition(definition)
    return {} if is_users(definition) else dict(enumerate(parts.decorated_by(definition)))


def parts_of_definition(definition: Any) -> dict[str, Any]:
    """Return the attributes and the bases of a class, or the defaults and the closure of a function."""
    named = {}
    for name, value in list(vars(definition).items()):
        is_internal = name.startswith(("__", "_abc_")) and type(value) is not FunctionType
        # Python wraps ``__new__`` and ``__class_getitem__``. Those of a named tuple are not the user's.
        is_own_method = issubclass(type(value), (classmethod, staticmethod)) and is_users(value.__func__)
        if is_own_method or not is_internal:
            named[name] = value
    if type(definition) is not FunctionType:
        return named | {"__bases__": definition.__bases__}
    names = bytecode.closure_variables(definition.__code__)
    named.update((names[index], value) for index, value in parts.closure_of(definition).items())
    named.pop("__classdict__", None)  # the annotations in a class refer to its raw dictionary
    if definition.__defaults__ or definition.__kwdefaults__:
        named[""] = (definition.__defaults__, definition.__kwdefaults__)
    return named


def shape_of(value: Any) -> str:
    """Return the length of a container, or the shape and the type of an array or a table."""
    kind = type(value)
    if kind in parts.CONTAINERS:
        return str(len(value))
    if has_trait(getattr(kind, "__module__", ""), Trait.HAS_SHAPES):
        with contextlib.suppress(Exception):  # it has none, or is lazy, and each library has its own error
            # The length of the strings in a NumPy array, as in "<U7", depends on the sample.
            return f"{value.shape} {getattr(value, 'dtype', '')}".partition("<U")[0]
    return ""


def content_of(value: object, found: Survey, namespace: dict[str, Any]) -> bytes | None:
    """Return the digest of a small value. Return None for a large one, or if it cannot be pickled."""
    if not found.is_small:
        return None
    if type(value) in ATOMS and type(value) is not int:
        return digest_of_repr(value)
    # These import cloudpickle, which `%load_ext lakeshore` should not wait for.
    from lakeshore.cells.pickling.input_digests import input_digest
    from lakeshore.cells.pickling.table import without_collections

    with without_collections(), without_warnings():
        return input_digest(value, namespace, 4 * _BUDGET * _BYTES_PER_UNIT)
