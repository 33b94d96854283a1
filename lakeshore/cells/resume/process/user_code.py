"""Find the user's code that a cell may run, and tell it from that of libraries."""

from __future__ import annotations

import builtins
import contextlib
import functools
import gc
import heapq
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore.analysis import bytecode, dynamic, imports, parsing
from lakeshore.analysis.modules import MAIN_MODULES, is_own, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.side_effects import Dotted, SideEffects, side_effects_of
from lakeshore.integrations import libraries

if TYPE_CHECKING:  # it imports cloudpickle, which `%load_ext lakeshore` should not wait for
    from lakeshore.cells.resume.aspects import Session

CACHED_FUNCTION: Final = type(functools.cache(len))
_CLASS_DICT: Final = vars(type)["__dict__"]
_MAGICS: Final = frozenset({"run_cell_magic", "run_line_magic"})
_MOST_WRAPPERS: Final = 16
_MOST_OBJECTS: Final = 2000
"""How many objects are examined within one variable. Each plain statement waits for this."""
_MOST_PARTS: Final = 300
"""How many items or attributes are examined in each of them."""
_COLLECTIONS: Final[tuple[Any, ...]] = (list, tuple, set, frozenset, deque)
_OF_THE_PROCESS: Final = ("logging", "IPython", "ipykernel", "ipywidgets", "lakeshore")
"""Packages whose instances lead to the state of the whole process."""


class Code(NamedTuple):
    """A code object of the user's, and its globals."""

    code: CodeType
    names: Mapping[str, Any]

    @property
    def effects(self) -> SideEffects:
        """What the code itself does."""
        return side_effects_of(self.code)

    def variable(self, name: Dotted) -> Any:
        """Return the value with which a dotted name starts, or None if it is not known."""
        if not name.is_local:
            return self.names.get(name.variable, vars(builtins).get(name.variable))
        module, *attributes = imports.imported_variables(self.code).get(name.variable, ("",))
        value = sys.modules.get(module)
        for attribute in attributes:
            value = namespace_of(value).get(attribute)
        return value


class UserCode:
    """The code of a cell, and of the user's functions and classes that its variables lead to, at any depth.

    Attributes
    ----------
    caches : list
        The functions among them that are decorated with `functools.lru_cache`.
    """

    def __init__(self, codes: list[Code]) -> None:
        self.codes: list[Code] = []
        self.caches: list[Any] = []
        self._seen: dict[int, object] = {}
        self._waiting: list[object] = []
        self._words: set[str] = set()
        self._namespaces: dict[int, Mapping[str, Any]] = {}  # where code may look up any of the words
        for each in codes:
            self._add_code(each.code, each.names)
        while self._waiting:
            self._search(self._waiting.pop())
            if not self._waiting:
                self._add_looked_up()

    @classmethod
    def of_cell(cls, session: Session) -> UserCode:
        """Return the code that the cell of a session may run."""
        return cls([Code(code, session.namespace) for code in _codes_of_cell(session.cell["code"])])

    @functools.cached_property
    def identifiers(self) -> frozenset[str]:
        """The names of all globals, attributes and imports in the code."""
        return frozenset(name for each in self.codes for name in bytecode.identifiers(each.code))

    @functools.cached_property
    def attribute_names(self) -> frozenset[str]:
        """The names of the attributes that the code may assign."""
        return frozenset(name for each in self.codes for name in each.effects.attribute_names)

    def _add_code(self, outer: CodeType, names: Mapping[str, Any]) -> None:
        self._words.update(bytecode.identifiers(outer), bytecode.string_literals(outer))
        if dynamic.reads_any_global(outer):
            self._namespaces[id(names)] = names
        for code in bytecode.all_codes(outer):
            self.codes.append(Code(code, names))
            for variable, *attributes in bytecode.dotted_reads(code):
                value = names.get(variable)
                for attribute in attributes:
                    if is_own(value):
                        value = namespace_of(value).get(attribute)
                self._waiting.append(value)

    def _add_looked_up(self) -> None:
        """Add what code may get as in ``getattr(module, name)`` or ``globals()[name]``."""
        for names in self._namespaces.values():
            values = map(names.get, self._words.intersection(list(names)))
            self._waiting += (value for value in values if id(value) not in self._seen)

    def _search(self, variable: object) -> None:
        """Add a value and the objects within it. Those with few siblings come before rows of data."""
        waiting = [(1, 0, variable)]
        n_found = 0
        while waiting:
            rank, _, value = heapq.heappop(waiting)
            if id(value) in self._seen:
                continue
            self._seen[id(value)] = value
            with contextlib.suppress(Exception):  # a proxy may raise anything
                self._add_value(value)
                parts = list(islice(_parts_of(value), min(_MOST_PARTS, _MOST_OBJECTS - n_found)))
                for part in parts:
                    n_found += 1
                    if type(part) in ATOMS:
                        self._add_value(part)
                    else:
                        heapq.heappush(waiting, (rank * len(parts), n_found, part))

    def _add_value(self, value: Any) -> None:
        kind = type(value)
        if kind is str:
            self._words.add(value)
        if kind in ATOMS:
            return
        if issubclass(kind, ModuleType) and is_own(value):
            self._namespaces[id(value)] = namespace_of(value)
        if issubclass(kind, type):
            if is_users_module(value.__module__):
                self._waiting += [*value.__bases__, *vars(value).values()]
            return
        self._waiting += [kind, _wrapped_by(value)]
        if kind is CACHED_FUNCTION and is_users(value):
            self.caches.append(value)
        if kind is FunctionType and is_users_module(value.__globals__.get("__name__")):
            self._add_code(value.__code__, value.__globals__)
            self._waiting += [*closure_of(value).values(), value.__defaults__, value.__kwdefaults__]


def _parts_of(value: Any) -> Iterator[Any]:
    """Yield the items and the attributes of an object, without running any of its code."""
    kind = type(value)
    if kind in ATOMS or issubclass(kind, (type, ModuleType, FrameType)):
        return
    if kind is FunctionType:  # a library's decorator may hold a function of the user's
        yield from (each for each in closure_of(value).values() if type(each) is FunctionType)
    elif issubclass(kind, dict):
        if not dict.__contains__(value, "__builtins__"):  # the globals of a module
            for item in dict.items(value):
                yield from item
    elif issubclass(kind, _COLLECTIONS):
        base = next(each for each in _COLLECTIONS if issubclass(kind, each))
        yield from base.__iter__(value)
    elif not home_of(value).startswith(_OF_THE_PROCESS):
        yield from gc.get_referents(value)


def _codes_of_cell(text: str) -> Iterator[CodeType]:
    """Yield the code of a cell, and that within its magics, such as ``%%time``."""
    for code in parsing.compile_cell(text):
        yield code
        if not _MAGICS.isdisjoint(bytecode.identifiers(code)):
            for literal in bytecode.string_literals(code):
                yield from _codes_of_cell(literal)


def closure_of(function: FunctionType) -> dict[int, Any]:
    """Return the variables of a function's closure that are set, by their index."""
    found = {}
    for index, cell in enumerate(function.__closure__ or ()):
        with contextlib.suppress(ValueError):  # it is empty
            found[index] = cell.cell_contents
    return found


def _wrapped_by(value: Any) -> Any:
    """Return the callable that a decorator or descriptor stands for, or None."""
    kind = type(value)
    if kind is FunctionType:
        return vars(value).get("__wrapped__")
    if kind in (MethodType, staticmethod, classmethod):
        return value.__func__
    if kind is property:
        return value.fget
    if kind in (functools.partial, functools.partialmethod, functools.cached_property):
        return value.func
    if issubclass(kind, (type, ModuleType)):
        return None
    return libraries.attributes_of(value).get("__wrapped__")


def layers_of(value: object) -> Iterator[Any]:
    """Yield a value, and everything that it wraps."""
    for _ in range(_MOST_WRAPPERS):
        yield value
        value = _wrapped_by(value)
        if value is None:
            return


def home_of(value: Any) -> str:
    """Return the module that defines a function, a class or an instance's class.

    The ``__module__`` of a function is not used, since `functools.wraps` overwrites it.
    """
    kind = type(value)
    if kind is FunctionType:
        return str(value.__globals__.get("__name__"))
    owner = value if issubclass(kind, type) else kind
    return str(attributes_of_class(owner).get("__module__"))


def attributes_of_class(kind: type) -> Mapping[str, Any]:
    """Return the attributes of a class without running the code of its metaclass."""
    names: Mapping[str, Any] = _CLASS_DICT.__get__(kind)
    return names


def is_users_module(name: object) -> bool:
    """Return whether a module name is that of the notebook, or of one of the user's own modules."""
    return type(name) is str and (name in MAIN_MODULES or is_own(sys.modules.get(name)))


def is_users(value: object) -> bool:
    """Return whether a value is or wraps a function, a class or an instance that the user has defined."""
    return any(is_users_module(home_of(layer)) for layer in layers_of(value))


@contextlib.contextmanager
def ignoring_errors() -> Iterator[None]:
    """Ignore the errors and warnings of reading an attribute, which may be deprecated or computed."""
    with contextlib.suppress(Exception), parsing.without_warnings():
        yield
