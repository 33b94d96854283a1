"""Find the data in the user's own modules, which the cell may have changed since they were imported."""

from __future__ import annotations

import enum
import sys
from collections.abc import Iterator
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_module, loaded_own_modules, namespace_of
from lakeshore.analysis.parts import closure_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.cells.own_modules.left_over import left_over
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.resume.process.user_code import UserCode, home_of, layers_of

_CONSTANTS: Final = (str, bytes, tuple, frozenset, PurePath, enum.Enum)
"""Values that only an assignment changes. An import may compute others, such as paths and credentials."""
_NOT_DATA: Final = frozenset({"typing", "typing_extensions", "__future__", "logging"})


class Datum(NamedTuple):
    """A value. Unless it `is_required`, one that cannot be pickled keeps its value from the import."""

    address: Address
    value: Any
    is_required: bool


def data(code: UserCode) -> Iterator[Datum]:
    """Yield the globals of all own modules, and the data that their classes and functions keep."""
    for module in loaded_own_modules():
        names = namespace_of(sys.modules.get(module))
        codes = [each.code for each in code.codes if each.names is names]
        if module in left_over and not codes:
            continue
        rebound = {name for each in codes for name in bytecode.globals_assigned(each)}
        for name, value in dict(names).items():
            address = Address(module, (name,))
            if name in rebound:
                yield Datum(address, value, is_required=True)
            elif not name.startswith("__"):
                yield from _data_at(address, value, code.attribute_names)


def _data_at(address: Address, value: Any, assigned: frozenset[str]) -> Iterator[Datum]:
    kind = type(value)
    if issubclass(kind, type):
        is_defined_here = (home_of(value), value.__qualname__) == (address.module, _dotted(address))
        if is_defined_here and not issubclass(value, enum.Enum):
            yield from _attributes_of(address, vars(value), assigned)
    elif kind is FunctionType:
        if any(home_of(layer) == address.module for layer in layers_of(value)):
            yield from _attributes_of(address, vars(value), assigned)
            yield from _kept_by_function(address, value)
    elif _is_data(value) or (issubclass(kind, _CONSTANTS) and address.steps[-1] in assigned):
        # An iterator has a position, which the import would reset.
        is_iterator = hasattr(kind, "__next__") and not hasattr(kind, "fileno")
        yield Datum(address, value, is_required=is_iterator)


def _dotted(address: Address) -> str:
    return ".".join(map(str, address.steps))


def _attributes_of(address: Address, names: Any, assigned: frozenset[str]) -> Iterator[Datum]:
    for name, value in dict(names).items():
        if not name.startswith("__"):
            yield from _data_at(address.then(name), value, assigned)


def _kept_by_function(address: Address, function: FunctionType) -> Iterator[Datum]:
    """Yield the mutable defaults of a function, and the data in its closure."""
    defaults = {
        "__defaults__": function.__defaults__ or (),
        "__kwdefaults__": (function.__kwdefaults__ or {}).values(),
    }
    for name, values in defaults.items():
        if any(type(value) not in ATOMS and _is_data(value) for value in values):
            yield Datum(address.then(name), getattr(function, name), is_required=False)
    for index, value in closure_of(function).items():
        if _is_data(value):
            yield Datum(address.then("__closure__", index, "cell_contents"), value, is_required=False)


def _is_data(value: object) -> bool:
    kind = type(value)
    if issubclass(kind, (*_CONSTANTS, type, ModuleType)) or hasattr(kind, "__get__"):
        return False
    # An object without any state is a sentinel, which must remain the module's own.
    is_plain_instance = kind.__bases__ == (object,) and is_users_module(home_of(value))
    if kind is object or (is_plain_instance and kind.__dictoffset__ and not libraries.attributes_of(value)):
        return False
    is_function = callable(value) and not libraries.attributes_of(value)
    return not is_function and home_of(value) not in _NOT_DATA
