"""Find the user's code that a cell may run, and tell it from that of libraries."""

from __future__ import annotations

import builtins
import contextlib
import functools
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from types import CodeType, FunctionType, GetSetDescriptorType, MethodType, ModuleType, NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore.analysis import bytecode, dynamic, imports, parsing
from lakeshore.analysis.bytecode import Dotted
from lakeshore.analysis.modules import is_own, is_users_module, namespace_of
from lakeshore.analysis.parts import (
    CACHED_FUNCTION,
    CONTAINERS,
    attributes_of_class,
    decorated_by,
    first_items,
    held_by,
    is_of_the_process,
)
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.analysis.side_effects import SideEffects, side_effects_of
from lakeshore.base.integrations import libraries
from lakeshore.cells import scripts

if TYPE_CHECKING:  # it imports cloudpickle, which `%load_ext lakeshore` should not wait for
    from lakeshore.cells.resume.aspects import Session

_MAGICS: Final = frozenset({"run_cell_magic", "run_line_magic"})
_WITHOUT_CODE: Final = (NoneType, GetSetDescriptorType)
"""Most parts of a function or a class are of these types, and need no search."""
_MOST_WRAPPERS: Final = 16
_MOST_OBJECTS: Final = 3000
"""How many objects are examined within one variable. Each plain statement waits for this."""
_MOST_WORDS: Final = 300
"""How many items of each container are examined for the names of functions."""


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
    is_complete : bool
        False if a variable has more objects than the `limit`, so that it may hold other code.
    """

    def __init__(self, codes: list[Code], limit: float = _MOST_OBJECTS) -> None:
        self.codes: list[Code] = []
        self.caches: list[Any] = []
        self._data: list[list[object]] = []
        self._unread: list[object] = []  # the objects whose strings are not yet among the words
        self._looked_up: set[tuple[int, str]] = set()
        self._waiting: list[object] = []
        self._words: set[str] = set()
        self._namespaces: dict[int, Mapping[str, Any]] = {}  # where code may look up any of the words
        for each in codes:
            self._add_code(each.code, each.names)
        search = Search(limit, code=decorated_by, skips=_is_skipped)
        while self._waiting:
            value = self._waiting.pop()
            if type(value) is str:
                self._words.add(value)
            elif not issubclass(type(value), _WITHOUT_CODE):
                with contextlib.suppress(Exception):  # a metaclass may raise anything
                    for kind, objects in search.by_class([value]):
                        self._add_objects(kind, objects)
            if not self._waiting:
                self._add_looked_up()
        self.is_complete = search.is_complete

    @classmethod
    def of_cell(cls, session: Session) -> UserCode:
        """Return the code that the cell of a session may run."""
        codes = [Code(code, session.namespace) for code in codes_of_cell(session.cell["code"])]
        return cls(codes + [Code(script.code, script.names) for script in scripts.running])

    @classmethod
    def of_value(cls, value: object) -> UserCode:
        """Return the code that a value leads to."""
        return cls([Code(code, {"value": value}) for code in codes_of_cell("value")])

    def reaches(self, obj: object) -> bool:
        """Return whether an object was found in the variables of the code."""
        return any(each is obj for each in chain.from_iterable(self._data))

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
        while self._namespaces and self._unread:
            self._words.update(part for part in _first_parts(self._unread.pop()) if type(part) is str)
        for key, names in self._namespaces.items():
            for word in self._words.intersection(list(names)):
                if (key, word) not in self._looked_up:
                    self._looked_up.add((key, word))
                    self._waiting.append(names.get(word))

    def _add_objects(self, kind: type, objects: list[Any]) -> None:
        if issubclass(kind, ModuleType):
            self._namespaces.update((id(each), namespace_of(each)) for each in filter(is_own, objects))
        elif issubclass(kind, DEFINITIONS):
            for each in objects:
                if is_users_module(home_of(each)):
                    self._waiting += held_by(each)  # each part gets its own limit, like a variable
                    if kind is FunctionType:
                        self._add_code(each.__code__, each.__globals__)
        elif kind is CACHED_FUNCTION:
            self.caches += filter(is_users, objects)
        elif not _is_skipped(kind):
            self._data.append(objects)
            self._unread += objects
            if is_users_module(home_of(kind)):  # the limit may come before the class
                self._waiting.append(kind)


def _is_skipped(kind: type) -> bool:
    return is_of_the_process(kind, "ipywidgets.", "lakeshore.")


def _first_parts(obj: Any) -> Iterable[Any]:
    if issubclass(type(obj), CONTAINERS):
        return chain.from_iterable(first_items(obj, _MOST_WORDS))
    return Search(_MOST_WORDS).parts_of(type(obj), [obj])


def codes_of_cell(text: str) -> Iterator[CodeType]:
    """Yield the code of a cell, and that within its magics, such as ``%%time``."""
    for code in parsing.compile_cell(text):
        yield code
        if not _MAGICS.isdisjoint(bytecode.identifiers(code)):
            for literal in bytecode.string_literals(code):
                yield from codes_of_cell(literal)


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


def is_users(value: object) -> bool:
    """Return whether a value is or wraps a function, a class or an instance that the user has defined."""
    return any(is_users_module(home_of(layer)) for layer in layers_of(value))


@contextlib.contextmanager
def ignoring_errors() -> Iterator[None]:
    """Ignore the errors and warnings of reading an attribute, which may be deprecated or computed."""
    with contextlib.suppress(Exception), parsing.without_warnings():
        yield
