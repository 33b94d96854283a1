"""Finds the libraries that the import of a user's module registers something with, or configures.

A copy of such a module would lack that effect, so a job imports the module. The import repeats the whole top
level. Calls that only compute, or whose effects travel as settings, therefore do not count.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import FunctionType, MethodType
from typing import Any, Final
from weakref import WeakKeyDictionary

from lakeshore.analysis import bytecode, set_up_names
from lakeshore.analysis.import_effects import TOP_LEVEL, Effect, Form, effects_in
from lakeshore.analysis.modules import is_own, is_own_source, names_installed_module, namespace_of
from lakeshore.analysis.side_effects import side_effects_of
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.base.integrations.registry import facts_of, has_trait, package_of, packages
from lakeshore.functions.project.module_origins import Origin, origin_of

_REGISTERS: Final = re.compile(r"(.*_)?register(_|$)|DEFINE_")
_ADDS: Final = re.compile(r"(add|append|extend|insert|remove|store|setdefault|update)$")
"""The methods of a library's table or singleton that change it. In an expression, they may just compute."""
_OF_THE_WORKER: Final = re.compile(r"(\w+\.)?multiprocessing\.|logging\.|sys\.|socket\.|threading\.")
"""A worker chooses these settings itself, or gets them with the notebook's logging set-up."""

_known: Final[WeakKeyDictionary[Origin, frozenset[str]]] = WeakKeyDictionary()


def libraries_set_up_by(name: str) -> frozenset[str]:
    """Return the packages that the top level of a loaded module sets up, also through functions."""
    origin = origin_of(name)
    if origin not in _known:
        effects = filter(_is_set_up, _effects_reached_from(name))
        _known[origin] = frozenset(package_of(each.full_name) for each in effects)
    return _known[origin]


def libraries_configuring(modules: Iterable[str], names: Iterable[str]) -> dict[str, list[str]]:
    """Return the packages whose decorators, such as ``@configurable``, supply the arguments in some modules.

    Each has those of its names that the modules' functions call, or that are among the call's other `names`.
    The integration of a library carries its configuration, so only other packages are listed.
    """
    called = set(names)
    found = set()
    for module in modules:
        for scope, effects in _effects_in(module).items():
            for full_name, form in effects:
                name = full_name.rpartition(".")[2]
                if scope != TOP_LEVEL:
                    called.add(name)
                elif form is Form.DECORATOR and "config" in name and _is_of_library(full_name):
                    found.add(package_of(full_name))
    members = {package: namespace_of(sys.modules[package]) for package in found.difference(packages())}
    return {package: sorted(called.intersection(members[package])) for package in sorted(members)}


def _effects_in(module: str) -> Mapping[str, frozenset[Effect]]:
    package = namespace_of(sys.modules[module]).get("__package__") or ""
    return effects_in(origin_of(module).source, module, package)


def _is_of_library(full_name: str) -> bool:
    top = package_of(full_name)
    return names_installed_module(top) and not is_own(sys.modules[top])


def _effects_reached_from(name: str) -> Iterator[Effect]:
    """Yield what a module's top level does to libraries."""
    scopes = [(name, TOP_LEVEL)]
    for module, scope in scopes:  # the list grows in this loop
        for effect in _effects_in(module).get(scope, ()):
            if _is_of_library(effect.full_name):
                yield effect
                continue
            function = _follow(effect.full_name)
            if type(function) is FunctionType and is_own_source(sys.modules.get(function.__module__)):
                called = function.__module__, function.__qualname__
                if called not in scopes:
                    scopes.append(called)


def _follow(full_name: str) -> Any:
    """Return the object with a name, or None. This runs no code, which could load a lazy module."""
    top, *attributes = full_name.split(".")
    value: Any = sys.modules.get(top)
    for attribute in attributes:
        classes = value.__mro__ if issubclass(type(value), type) else type(value).__mro__
        tables = (namespace_of(value) or attributes_of(value), *map(vars, classes))
        value = next((table[attribute] for table in tables if attribute in table), None)
    return value.__func__ if type(value) in (classmethod, staticmethod, MethodType) else value


def _is_set_up(effect: Effect) -> bool:
    full_name, form = effect
    name = full_name.rpartition(".")[2]
    if set_up_names.is_untracked(full_name) or _OF_THE_WORKER.match(full_name):
        return False
    if _REGISTERS.match(name) and form is not Form.ASSIGNMENT:
        return True
    if not set_up_names.may_set_up(full_name, name) or _must_not_repeat(full_name, name):
        return False
    if form is Form.VALUE:
        return False
    if form is Form.ASSIGNMENT or (form is Form.STATEMENT and _ADDS.match(name)):
        return True
    if form is Form.DECORATOR and not name.startswith("config"):  # such as `enable_grad`, which only wraps
        return _writes_globals(_follow(full_name))
    return set_up_names.is_setter(name) or _writes_globals(_follow(full_name))


def _must_not_repeat(full_name: str, name: str) -> bool:
    """Return whether a call acts outside the process, or leaves a state that a job gets in another way."""
    facts = facts_of(package_of(full_name))
    if "seed" in name.lower() or re.match(facts.unrepeatable_calls, full_name):
        return True
    if has_trait(full_name, Trait.TRACKS_RUNS):  # anything else may start another run
        return not name.startswith("set_")
    return name.startswith("set") and re.match(facts.resumable_calls, full_name) is not None


def _writes_globals(function: object) -> bool:
    """Return whether a library's function, or one within it, changes a global or a class that it imports."""
    if type(function) is not FunctionType or package_of(function.__module__) in sys.stdlib_module_names:
        return False
    codes = list(bytecode.all_codes(function.__code__))
    imported = set(bytecode.arguments_of(codes, {"IMPORT_FROM"}))
    for code in codes:
        found = side_effects_of(code)
        added_to = [
            call.function for call in found.calls if _ADDS.match(str(call.function).rpartition(".")[2])
        ]
        changed = [*found.assigned, *found.with_new_items, *added_to]
        shared = (each for each in changed if not each.is_local or each.variable in imported)
        if bytecode.globals_assigned(code) or any("cache" not in str(each).lower() for each in shared):
            return True
    return False
