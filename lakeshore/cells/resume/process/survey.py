"""Search all loaded modules and their classes for attributes that other code has put there.

The state before the cell is not known, since recording it would slow down every short cell. A function
shows where it was defined instead, and the resuming process can compare the findings with its own state.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import MAIN_MODULES, is_standard_or_ours, loaded_own_modules, namespace_of
from lakeshore.analysis.parts import attributes_of_class
from lakeshore.analysis.primitives import ATOMS, PLAIN_TYPES
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.resume.process.user_code import home_of, layers_of

_OURS: Final = "lakeshore"
_NAMED: Final = (FunctionType, BuiltinFunctionType, type)
_OF_THE_SHELL: Final = frozenset({"stdout", "stderr", "last_value", "last_exc", "last_type", "_"})
"""Globals of `sys` and `builtins` that belong to the running process, or to a ``with`` block."""


class Finding(NamedTuple):
    """An attribute that the cell may have set. `is_certain` says that it holds code of the notebook's."""

    address: Address
    value: Any
    is_certain: bool


@dataclass(slots=True)
class _Owner:
    """A module or a class, and what was found in it.

    Attributes
    ----------
    known : dict or None
        A copy of its attributes, from when they were examined.
    classes : list of _Owner
        The classes that it defines, if it is a module.
    """

    address: Address
    names: Mapping[str, Any]
    known: dict[str, Any] | None = None
    classes: list[_Owner] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)

    def is_unchanged(self) -> bool:
        try:  # it compares identical values at once, in C
            return self.names == self.known
        except Exception:  # noqa: BLE001 - a new value may raise anything when it is compared
            return False


class PatchFinder:
    """Finds foreign attributes. It examines only the modules and classes that changed since the last time."""

    def __init__(self) -> None:
        self._modules: dict[str, _Owner] = {}
        self._assigned: frozenset[str] = frozenset()
        self._users: set[str] = set()
        self._is_inert: dict[int, tuple[type, bool]] = {}

    def findings(self, assigned: frozenset[str]) -> list[Finding]:
        """Return the foreign attributes, and the plain or renamed values that have an `assigned` name."""
        assigned = frozenset(name for name in assigned if not name.startswith("__"))
        if not assigned <= self._assigned:
            self._assigned |= assigned
            self._modules.clear()
        self._users = {*MAIN_MODULES, *loaded_own_modules()}
        found: list[Finding] = []
        for name, module in sys.modules.copy().items():
            names = namespace_of(module)
            if names.get("__name__") == name and name not in MAIN_MODULES and not name.startswith(_OURS):
                owner = self._modules.get(name)
                if owner is None or owner.names is not names:
                    owner = _Owner(Address(name), names)
                if name not in self._users:  # the copy of their globals could keep a deleted model alive
                    self._modules[name] = owner
                self._collect(owner, found)
        return found

    def _collect(self, owner: _Owner, found: list[Finding]) -> None:
        if not owner.is_unchanged():
            self._examine(owner)
        found += owner.findings
        for each in owner.classes:
            if each.findings or not each.is_unchanged():
                self._collect(each, found)

    def _examine(self, owner: _Owner) -> None:
        module = owner.address.module
        is_module = not owner.address.steps
        owner.known = dict(owner.names)
        owner.classes = []
        owner.findings = []
        for name, value in owner.known.items():
            if name not in self._assigned and self._is_ordinary(value):
                continue
            # `torch.compile` adds globals with two underscores, which only its generated code reads.
            if type(name) is not str or (is_module and (name.startswith("__") or name in _OF_THE_SHELL)):
                continue
            homes = [home_of(layer) for layer in layers_of(value)]
            if is_module and issubclass(type(value), type) and homes == [module]:
                owner.classes.append(_Owner(owner.address.then(name), attributes_of_class(value)))
            is_certain = any(home in MAIN_MODULES for home in homes)
            may_be_assigned = name in self._assigned and _is_plain_or_renamed(name, value)
            if is_certain or may_be_assigned or self._is_foreign(value, homes, module):
                owner.findings.append(Finding(owner.address.then(name), value, is_certain))

    def _is_ordinary(self, value: Any) -> bool:
        """Rule out most values quickly, since a few libraries have half a million attributes."""
        kind = type(value)
        if kind is FunctionType:
            is_closure = "<locals>" in value.__code__.co_qualname
            return not is_closure and value.__globals__.get("__name__") not in self._users
        if id(kind) not in self._is_inert:
            is_container = kind in PLAIN_TYPES or issubclass(kind, ModuleType)
            can_wrap = issubclass(kind, (type, MethodType, property)) or kind.__dictoffset__ != 0
            self._is_inert[id(kind)] = kind, is_container or not (can_wrap or home_of(value) in self._users)
        return self._is_inert[id(kind)][1]

    def _is_foreign(self, value: Any, homes: list[str], module: str) -> bool:
        """Return whether a library's attribute is from a user's module, or a closure of another library."""
        if module in self._users:
            return False
        if not self._users.isdisjoint(homes):
            return True
        if type(value) is not FunctionType or "<locals>" not in value.__code__.co_qualname:
            return False
        package = homes[0].partition(".")[0]
        return package != module.partition(".")[0] and not is_standard_or_ours(package)


def _is_plain_or_renamed(name: str, value: Any) -> bool:
    if type(value) in ATOMS:
        return True
    return issubclass(type(value), _NAMED) and value.__name__ != name


def signature_of(value: Any) -> list[object]:
    """Return a description of a finding's value that is equal in processes that have the same one."""
    if type(value) in ATOMS:
        return [value]
    parts: list[object] = []
    for layer in layers_of(value):
        parts.append(home_of(layer))
        if type(layer) is FunctionType:
            parts.append(layer.__code__.co_qualname)
        elif issubclass(type(layer), _NAMED):
            parts.append(layer.__qualname__)
    return parts
