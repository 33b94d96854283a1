"""Find the functions and objects of libraries that code names, also through the user's own definitions."""

from __future__ import annotations

import functools
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from lakeshore.analysis.bytecode import ATTRIBUTE_LOADS, GLOBAL_LOADS, all_codes, inner_codes, instructions
from lakeshore.analysis.imports import imported_variables
from lakeshore.analysis.modules import MAIN_MODULES, is_fixed_module, namespace_of
from lakeshore.analysis.parts import attributes_of_class, closure_of, decorated_by, is_of_the_process
from lakeshore.analysis.search import DEFINITIONS, Search

_MOST_FUNCTIONS: Final = 200
_MOST_OBJECTS: Final = 1000
_MOST_CHARACTERS: Final = 1000
_LOADS: Final = (*GLOBAL_LOADS, "LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_ONLY_LOOKING: Final = ("print", "display", "repr", "len", "type")
_DISPLAYING: Final = ("PRINT_EXPR", "INTRINSIC_PRINT")
_ON_CREATION: Final = ("__init__", "__post_init__")
_ON_USE: Final = ("__call__", "__iter__", "__next__", "__getitem__", "__enter__", "forward")
"""The methods that usually run without being named."""


class Mentions:
    """A guess at what some code uses. It takes a bounded time, and runs none of that code.

    Attributes
    ----------
    names : set of str
        Full names, such as ``random.seed``. That of an instance's method is like ``random.Random().seed``.
    words : set of str
        The names of attributes and keyword arguments, and the words in strings.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.words: set[str] = set()
        self._release()

    def _release(self) -> None:
        """Drop the objects that were examined, which running code may want to free."""
        self._seen: dict[int, object] = {}
        self._functions: deque[FunctionType] = deque()
        self._methods: dict[str, dict[int, Any]] = {}  # of the user's classes, until the code names them
        self._search = Search(_MOST_OBJECTS, most_items=100, skips=_is_opaque)

    def add_statement(self, code: CodeType, namespace: Mapping[str, Any]) -> None:
        """Add top-level code, without the bodies of the functions that it only defines."""
        anonymous = (each for each in inner_codes(code) if each.co_name.startswith("<"))
        self._read([code, *(inner for each in anonymous for inner in all_codes(each))], namespace)
        self._read_functions()

    def add_values(self, values: Iterable[Any]) -> None:
        """Add functions and their arguments."""
        for value in islice(values, _MOST_FUNCTIONS):
            self._follow(value)
        self._read_functions()

    def _read_functions(self) -> None:
        for _ in range(_MOST_FUNCTIONS):
            for name in self.words.intersection(self._methods):
                for method in self._methods.pop(name).values():
                    self._follow(method)
            if not self._functions:
                break
            function = self._functions.popleft()
            self._read(all_codes(function.__code__), function.__globals__)
            for value in (*closure_of(function).values(), *(function.__defaults__ or ())):
                self._follow(value)
        self._release()

    def _read(self, codes: list[CodeType], namespace: Mapping[str, Any]) -> None:
        imported = {name: path for code in codes for name, path in imported_variables(code).items()}
        for code in codes:
            self.words.update(code.co_names)
            for constant in code.co_consts:
                for each in constant if type(constant) is tuple else [constant]:
                    self._add_words(each)
            for variable, attributes, is_global in _paths_in(code):
                if variable in imported:
                    module, *members = imported[variable]
                    self._follow_module(module, sys.modules.get(module), [*members, *attributes])
                elif is_global:
                    self._follow(namespace.get(variable), attributes)

    def _add_words(self, value: object) -> None:
        if type(value) is str:
            self.words.update(re.findall(r"\w+", value[:_MOST_CHARACTERS]))

    def _follow_module(self, name: str, module: object, attributes: Sequence[str]) -> None:
        if _is_library(name):
            self.names.add(".".join([name, *attributes]))
        elif attributes:
            self._follow(namespace_of(module).get(attributes[0]), attributes[1:])

    def _follow(self, value: Any, attributes: Sequence[str] = ()) -> None:
        kind = type(value)
        self._add_words(value)
        if issubclass(kind, ModuleType):
            self._follow_module(namespace_of(value).get("__name__", ""), value, attributes)
        elif issubclass(kind, type):
            self._add_class(value, "".join(f".{name}" for name in attributes))
            for base in value.__mro__:
                for name in () if _is_library(getattr(base, "__module__", "")) else _ON_CREATION:
                    self._follow(attributes_of_class(base).get(name))
        elif _is_routine(kind):
            self._add_routine(value)
        elif attributes:
            self._add_class(kind, ".".join(["()", *attributes]))
        elif id(value) not in self._seen:
            self._add_contents(value)

    def _add_contents(self, value: object) -> None:
        for kind, objects in list(self._search.by_class([value])):
            if _is_routine(kind):
                for each in objects:
                    self._add_routine(each)
            elif not issubclass(kind, DEFINITIONS):
                self._add_class(kind, "()")
                if not _is_library(getattr(kind, "__module__", "")):
                    self.words.update(_ON_USE)

    def _add_class(self, kind: type, suffix: str) -> None:
        for base in kind.__mro__[:-1]:
            if _is_library(getattr(base, "__module__", "")):
                self.names.add(f"{base.__module__}.{base.__name__}{suffix}")
                continue
            for name, member in dict(attributes_of_class(base)).items():
                if name not in _ON_CREATION:
                    self._methods.setdefault(name, {})[id(member)] = member

    def _add_routine(self, routine: Any) -> None:
        if id(routine) in self._seen:
            return
        self._seen[id(routine)] = routine
        owner = getattr(routine, "__self__", None)
        name = getattr(routine, "__name__", "")
        if owner is not None and not issubclass(type(owner), ModuleType):
            home = getattr(type(owner), "__module__", "")
            if namespace_of(sys.modules.get(home)).get(name) is routine:  # as `random.seed` is
                self.names.add(f"{home}.{name}")
            else:
                self.words.add(name)
                self._follow(owner, [name])
        elif type(routine) is FunctionType and not _is_library(routine.__globals__.get("__name__")):
            self._functions.append(routine)
        else:
            self.names.add(f"{routine.__module__}.{name}")
            for inner in decorated_by(routine):
                self._follow(inner)


def _paths_in(code: CodeType) -> Iterator[tuple[str, list[str], bool]]:
    """Yield each variable that code does more with than show it, its attributes, and whether it is global."""
    steps = [step for step in instructions(code) if step.opname != "PUSH_NULL"]
    for index, step in enumerate(steps[:-1]):
        if not step.opname.startswith(_LOADS):
            continue
        later = (steps[each] for each in range(index + 1, len(steps)))
        attributes = [each.argval for each in takewhile(lambda each: each.opname in ATTRIBUTE_LOADS, later)]
        after = steps[index + 1]
        is_only_argument = after.opname in ("PRECALL", "CALL") and after.arg == 1
        if is_only_argument and steps[index - 1].argval in _ONLY_LOOKING:
            continue
        if after.opname in _DISPLAYING or after.argrepr in _DISPLAYING:
            continue
        # Since Python 3.13, one instruction may handle two variables.
        variable = step.argval[-1] if type(step.argval) is tuple else step.argval
        yield variable, attributes, step.opname in GLOBAL_LOADS


def _is_routine(kind: type) -> bool:
    is_compiled = kind.__name__ == "cython_function_or_method"
    return is_compiled or issubclass(kind, (FunctionType, BuiltinFunctionType, MethodType))


def _is_opaque(kind: type) -> bool:
    return _is_routine(kind) or is_of_the_process(kind)


def _is_library(module: object) -> bool:
    return type(module) is str and module not in MAIN_MODULES and _is_fixed(module.partition(".")[0])


_is_fixed = functools.lru_cache(maxsize=256)(is_fixed_module)
