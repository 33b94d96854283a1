"""Decide whether a call of a library sets that library up, from its name, its code and what it changes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis import bytecode, set_up_names
from lakeshore.analysis.modules import is_installed, is_standard_or_ours, namespace_of
from lakeshore.analysis.set_up_names import is_setter, is_untracked
from lakeshore.analysis.side_effects import side_effects_of
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.resume.process.user_code import home_of, ignoring_errors, layers_of

__all__ = ["Probe", "is_seeding", "is_setter", "is_tracked", "may_set_up"]

_CONTAINERS: Final = (dict, list, set)
_MOST_ITEMS: Final = 1000


def is_tracked(address: Address) -> bool:
    """Return whether an address is in an installed library, and no other mechanism is responsible for it."""
    module = sys.modules.get(address.module)
    return module is not None and not is_untracked(str(address)) and is_installed(module)


def is_seeding(function: Address) -> bool:
    """Return whether a function seeds a random generator."""
    return "seed" in str(function).rpartition(".")[2].lower()


def may_set_up(function: Address, name: str) -> bool:
    """Return whether a call needs a closer look. `name` is its last attribute."""
    return set_up_names.may_set_up(str(function), name)


class Probe:
    """The state near a library's function before it is called: its modules, and the object that it is of.

    Attributes
    ----------
    is_opaque : bool
        Whether a change cannot be seen, because the function is compiled or of the standard library.
    is_of_container : bool
        Whether it is a method of a list, a set or a dict.
    patches_imports : bool
        Whether it assigns an attribute of something that it imports, as ``tqdm.pandas`` does.
    """

    def __init__(self, function: Address) -> None:
        self._package = package_of(function.module)
        self._owners: list[Any] = []
        self.is_of_container = False
        functions = []
        with ignoring_errors():
            receiver = function.parent.follow()
            if not is_standard_or_ours(self._package):  # its modules are full of caches
                functions = [each for each in layers_of(function.follow()) if type(each) is FunctionType]
            self._owners = [each.__globals__ for each in functions]
            self.is_of_container = type(receiver) in _CONTAINERS
            if issubclass(type(receiver), _CONTAINERS) or (functions and not namespace_of(receiver)):
                self._owners.append({"receiver": receiver})
        self.is_opaque = not functions
        self.patches_imports = any(map(_patches_imports, functions))
        self._before = dict(self._state())

    def has_changed(self) -> bool:
        """Return whether that state has changed."""
        now = dict(self._state())
        return any(now.get(key) != value for key, value in self._before.items())

    def _state(self) -> Iterator[tuple[tuple[int, str], list[int]]]:
        for owner in self._owners:
            for name, value in dict(owner).items():
                if not name.startswith("__") and "cache" not in name.lower():
                    yield (id(owner), name), self._numbers_of(value, depth=1)

    def _numbers_of(self, value: Any, depth: int) -> list[int]:
        """Return the ids of a value and its items, or of the attributes of one of the library's objects."""
        numbers = [id(value)]
        kind: Any = next((each for each in _CONTAINERS if issubclass(type(value), each)), None)
        if kind is not None:
            numbers.append(kind.__len__(value))
            if kind.__len__(value) <= _MOST_ITEMS:
                numbers += map(id, list(dict.values(value) if kind is dict else kind.__iter__(value)))
        elif depth and type(value) is not FunctionType and package_of(home_of(value)) == self._package:
            for name, each in list(libraries.attributes_of(value).items()):
                is_class_data = type(each) in (int, dict) and issubclass(type(value), type)
                if not (is_class_data and is_untracked(f"{home_of(value)}.{value.__name__}.{name}")):
                    numbers += self._numbers_of(each, depth - 1)
        return numbers


def _patches_imports(function: FunctionType) -> bool:
    imported = bytecode.arguments_of([function.__code__], {"IMPORT_FROM"})
    return any(name.variable in imported for name in side_effects_of(function.__code__).assigned)
