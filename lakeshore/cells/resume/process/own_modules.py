"""Find the data in the user's own modules, which the cell may have changed since they were imported."""

from __future__ import annotations

import enum
import sys
from collections.abc import Iterator
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import loaded_own_modules, namespace_of
from lakeshore.analysis.parts import closure_of
from lakeshore.cells.own_modules.repeated_imports import left_over
from lakeshore.cells.resume.process.addresses import Address
from lakeshore.cells.resume.process.user_code import UserCode, home_of, layers_of
from lakeshore.functions.project.guesses import can_change, is_token
from lakeshore.functions.project.module_origins import Place, recorded_origins
from lakeshore.functions.project.module_places import is_data, owners_in, places_of

_CONSTANTS: Final = (str, bytes, tuple, frozenset, PurePath, enum.Enum)
"""An import may compute other values of these classes, such as paths and credentials."""


class Datum(NamedTuple):
    """A value. Unless it `is_required`, one that cannot be pickled keeps its value from the import."""

    address: Address
    value: Any
    is_required: bool


def data(code: UserCode) -> Iterator[Datum]:
    """Yield the data in the places of all own modules."""
    for name in loaded_own_modules():
        module = sys.modules[name]
        codes = [each.code for each in code.codes if each.names is namespace_of(module)]
        if name in left_over and not codes:
            continue
        rebound = {variable for each in codes for variable in bytecode.globals_assigned(each)}
        owners = owners_in(module)
        for start, owner in owners.items():
            address = _address_of(Address(name), start, owners)
            for attribute, value in places_of(owner).items():
                if owner is module and attribute in rebound:
                    yield Datum(address.then(attribute), value, is_required=True)
                elif _is_saved(name, Place(start + attribute, owner, value), code):
                    yield _datum(address.then(attribute), value)
                elif type(value) is FunctionType and f"{start}{attribute}." not in owners:
                    yield from _kept_by_decorator(address.then(attribute), value)


def _is_saved(module: str, place: Place, code: UserCode) -> bool:
    """Return whether a place has data that the next attempt may lack."""
    path, _, value = place
    if path.endswith("__kwdefaults__"):
        return any(map(can_change, (value or {}).values()))
    if path.endswith("__defaults__"):
        return can_change(value)
    if not is_data(value) or is_token(value):
        return False
    if not issubclass(type(value), _CONSTANTS) or can_change(value):
        return True
    origin = recorded_origins().get(module)
    is_rebound = origin is not None and origin.is_rebound(place)
    return is_rebound or path.rpartition(".")[2] in code.attribute_names


def _datum(address: Address, value: object) -> Datum:
    kind = type(value)
    is_iterator = hasattr(kind, "__next__") and not hasattr(kind, "fileno")
    return Datum(address, value, is_required=is_iterator)  # the import would reset its position


def _address_of(address: Address, start: str, owners: dict[str, Any]) -> Address:
    """Return the address of an owner, given that of its module. The two name some steps differently."""
    path = ""
    for name in start.split(".")[:-1]:
        outer = owners.get(path)
        path += f"{name}."
        variables = bytecode.closure_variables(outer.__code__) if type(outer) is FunctionType else ()
        if name in variables:
            address = address.then("__closure__", variables.index(name))
        elif name != "__func__" or type(address.read()) is not staticmethod:  # a class unwraps that itself
            address = address.then(name)
    return address


def _kept_by_decorator(address: Address, wrapper: FunctionType) -> Iterator[Datum]:
    """Yield what a library's decorator keeps for one of the module's functions, such as its overloads."""
    if not any(home_of(layer) == address.module for layer in layers_of(wrapper)):
        return
    kept = {address.then(name): value for name, value in vars(wrapper).items() if name[:2] != "__"}
    for index, value in closure_of(wrapper).items():
        kept[address.then("__closure__", index, "cell_contents")] = value
    for inner, value in kept.items():
        if is_data(value) and not is_token(value) and not issubclass(type(value), _CONSTANTS):
            yield Datum(inner, value, is_required=False)
