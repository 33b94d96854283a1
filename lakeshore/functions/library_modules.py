"""Finds the name by which another process reaches a library's module, whatever class the module has."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

from cloudpickle import cloudpickle as engine

from lakeshore.analysis.modules import is_own, location_of, names_installed_module, namespace_of
from lakeshore.functions import markers
from lakeshore.functions.reference import goes_by_value


def reduce_library_module(module: ModuleType) -> Any:
    """Return the reduction of an installed module to its name, or None for any other module."""
    name = namespace_of(module).get("__name__")
    if type(name) is not str:
        return None
    imported = _import_name(module, name)
    if imported is not None:
        is_copied = goes_by_value(imported) and is_own(module)
        return None if is_copied else (engine.subimport, (imported,))
    parent, _, leaf = name.rpartition(".")
    if _is_attribute(module, parent, leaf):
        return getattr, (_follow(parent), leaf)
    place = None if sys.modules.get(name) is module else markers.place_of_module(module)
    return None if place is None else (getattr, (sys.modules[place.module], place.steps[0]))


def _import_name(module: ModuleType, name: str) -> str | None:
    """Return the installed name whose import gives this module, or its successor."""
    current = sys.modules.get(name)
    if current is module:
        return name if names_installed_module(name) else None
    # An accelerator may have the name of its public module, as `_decimal` has.
    for alias, loaded in sys.modules.copy().items():
        if loaded is module and not is_own(loaded) and _can_import(alias):
            return alias
    # A package may have replaced itself in `sys.modules` since its import, as Transformers does.
    file = location_of(module).file
    is_replaced = file is not None and file == location_of(current).file
    return name if is_replaced and names_installed_module(name) else None


def _can_import(alias: str) -> bool:
    """Return whether a key of `sys.modules` is a library's, as opposed to an alias that the user has made."""
    top = alias.partition(".")[0]
    spec = namespace_of(sys.modules.get(top)).get("__spec__")
    return getattr(spec, "name", None) == top and names_installed_module(top)


def _follow(name: str) -> object:
    """Return the module with a name. One that no import gives is an attribute of its parent."""
    if name in sys.modules or not name:
        return sys.modules.get(name)
    parent, _, leaf = name.rpartition(".")
    return namespace_of(_follow(parent)).get(leaf)


def _is_attribute(module: ModuleType, parent: str, leaf: str) -> bool:
    """Return whether a module is a part of an installed one, as `sys.monitoring` is."""
    is_of_library = names_installed_module(parent.partition(".")[0])
    return is_of_library and namespace_of(_follow(parent)).get(leaf) is module
