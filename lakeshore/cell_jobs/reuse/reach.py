"""Find what a statement or a cell may use: variables, the user's code, and the data of the user's modules."""

from __future__ import annotations

import ast
import contextlib
import functools
import sys
from collections.abc import Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode, code_objects, imports, modules, syntax
from lakeshore.analysis.named_in_text import evaluated_in, tables_in
from lakeshore.analysis.parsing import WORD
from lakeshore.base.integrations.registry import package_of
from lakeshore.cell_jobs.reuse.statement import digest_of_repr
from lakeshore.cell_jobs.reuse.survey import (
    CODE,
    Survey,
    Text,
    home_of,
    is_users,
    parts_of_definition,
    survey,
)

_ALL_KEYS: Final = frozenset({"items", "values", "vars", "getattr", "__dict__"})
"""Code with one of these words may use keys and attributes that it does not mention."""
_LOOK_UP_NAMES: Final = frozenset({"eval", "exec", "globals", "locals"})


class Reach:
    """What some code may use, directly or through the user's functions and classes.

    Attributes
    ----------
    variables : dict
        The survey of each variable of the notebook, by name.
    own_data : dict
        Each value of the user's modules and of their definitions, with its survey, by its dotted name.
    own_code : dict
        A description of each of those that is a function, a class or a module.
    codes : set of CodeType
        The code of the user's functions.
    words, literals : set of str
        The identifiers and the strings in all the code.
    packages : set of str
        The installed packages that it refers to.
    """

    def __init__(self, namespace: dict[str, Any]) -> None:
        self.variables: dict[str, Survey] = {}
        self.own_data: dict[str, tuple[object, Survey]] = {}
        self.own_code: dict[str, str] = {}
        self.codes: set[CodeType] = set()
        self.words: set[str] = set()
        self.literals: set[str] = set()
        self.packages: set[str] = set()
        self._namespace = namespace
        self._waiting: list[Any] = []
        self._entered: dict[int, object] = {}
        self._modules: list[ModuleType] = []

    def add(self, names: Iterable[str], words: Iterable[str] = (), imported: Iterable[str] = ()) -> None:
        """Add the variables that code reads, its identifiers and the modules that it imports."""
        self.words.update(words)
        self._add_variables(names)
        self._add_imports(imported)
        while True:
            for module in self._modules:  # further code may mention further attributes
                self._add_attributes(module)
            if not self._waiting:
                return
            while self._waiting:
                self._enter(self._waiting.pop())

    def add_evaluated(self) -> None:
        """Add the variables that strings name, as SQL, a query or the argument of `eval` may."""
        texts = self.texts()
        names = evaluated_in(texts, self._namespace) | (tables_in(texts, self._namespace) or set())
        if not self.words.isdisjoint(_LOOK_UP_NAMES):
            names.update(*map(WORD.findall, texts))
        self.add(names)

    @property
    def surveys(self) -> list[Survey]:
        """The surveys of all data."""
        return [*self.variables.values(), *(found for _, found in self.own_data.values())]

    def texts(self) -> set[str]:
        """Return the strings of the code, and those of the data under keys that the code mentions."""
        texts = (each for found in self.surveys for each in found.texts)
        return self.literals | {each.text for each in texts if self._is_mentioned(each)}

    def trees(self) -> list[ast.AST]:
        """Return the syntax trees of the user's functions, as far as their source is available."""
        return [node for code in self.codes for node in _functions_of(code, code.co_filename)]

    def _is_mentioned(self, text: Text) -> bool:
        if not text.key or not _ALL_KEYS.isdisjoint(self.words):
            return True
        return text.key in self.words or text.key in self.literals

    def _add_variables(self, names: Iterable[str]) -> None:
        for name in names:
            if name in self._namespace and name not in self.variables:
                self.variables[name] = self._survey(self._namespace[name])

    def _add_imports(self, names: Iterable[str]) -> None:
        self._waiting += filter(modules.is_own, map(sys.modules.get, names))

    def _add_attributes(self, module: ModuleType) -> None:
        attributes = dict(modules.namespace_of(module))  # another thread may assign a global
        names = attributes.keys() & (self.words | self.literals)
        if not self.words.isdisjoint(("vars", "getattr", "__dict__")):
            names |= {name for name, value in attributes.items() if not issubclass(type(value), CODE)}
        for name in names:
            if not name.startswith("__"):
                self._add_own(f"{home_of(module)}.{name}", attributes[name])

    def _add_own(self, label: str, value: object) -> None:
        if label in self.own_data or label in self.own_code:
            return
        found = self._survey(value)
        if issubclass(type(value), CODE):
            self.own_code[label] = name_of(value)
        else:
            self.own_data[label] = (value, found)

    def _survey(self, value: object) -> Survey:
        if issubclass(type(value), CODE) and not is_users(value):
            self.packages.add(package_of(home_of(value)))
        found = survey(value)
        self._waiting += found.definitions
        return found

    def _enter(self, definition: Any) -> None:
        if id(definition) in self._entered:
            return
        self._entered[id(definition)] = definition
        if issubclass(type(definition), ModuleType):
            self._modules.append(definition)
            return
        if type(definition) is FunctionType:
            self._enter_function(definition)
        if home_of(definition) != "__main__":  # the digest of a variable covers those of the notebook
            for name, part in parts_of_definition(definition).items():
                self._add_own(f"{name_of(definition)}.{name}", part)

    def _enter_function(self, function: FunctionType) -> None:
        code = function.__code__
        names = function.__globals__
        self.codes.add(code)
        self.words |= bytecode.identifiers(code)
        self.literals |= bytecode.string_literals(code)
        for each in imports.all_imports(code):
            with contextlib.suppress(ImportError):  # a relative import outside a package
                self._add_imports([each.absolute(names.get("__package__"))])
        if names is self._namespace:
            self._add_variables(bytecode.globals_read(code))
            return
        for name in bytecode.globals_read(code) & names.keys():
            self._add_own(f"{home_of(function)}.{name}", names[name])


def name_of(definition: Any) -> str:
    """Return the full name of a module, a class or a function, with a digest of the code of the user's."""
    if issubclass(type(definition), ModuleType):
        return home_of(definition)
    name = f"{home_of(definition)}.{definition.__qualname__}"
    if type(definition) is FunctionType and is_users(definition):
        name += f":{_digest_of_code(definition.__code__)}"
    return name


@functools.lru_cache(maxsize=4096)
def _digest_of_code(code: CodeType) -> str:
    return digest_of_repr(code_objects.statement_content(code)).hex()


@functools.lru_cache(maxsize=1024)
def _functions_of(code: CodeType, file: str) -> list[syntax.Function]:
    """Cache `syntax.functions_of`. Code objects of different files may be equal, so `file` is in the key."""
    return syntax.functions_of(code)
