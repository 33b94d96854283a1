"""Carry the entries that libraries keep about a by-value class, such as its registration as a pytree.

A decorator or a call has made them, and neither runs again when the class is loaded.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.patching import tolerating

Entry = dict[str, Any]
"""The keyword arguments with which a library registers a class."""


class Registry(NamedTuple):
    """How to read and write an entry. Both functions take the library's module and the class."""

    module: str
    table: str  # the module's private attribute that has the entries
    read: Callable[[Any, Any], Entry | None]
    write: Callable[[Any, Any, Entry], object]
    order: int  # digests depend on the order of a class's entries


_REGISTRIES: Final = Feature[Registry]("functions")


def add_registry(registry: Registry) -> None:
    """Declare a library's registry of classes."""
    needs = Needs("send the registration of a class", [f"{registry.module}:{registry.table}"])
    _REGISTRIES.add(registry.module, registry, needs)


def entries_of(cls: type) -> dict[str, Entry]:
    """Return the entries of a class, by the module that has them."""
    entries = {}
    for registry in sorted(_REGISTRIES.active(), key=lambda each: each.order):
        with tolerating(f"read which classes are registered with {registry.module}"):
            entry = registry.read(sys.modules[registry.module], cls)
            if entry is not None:
                entries[registry.module] = entry
    return entries


def register(cls: type, entries: Mapping[str, Entry]) -> None:
    """Apply the result of `entries_of` to a copy of the class."""
    for name, entry in entries.items():
        for registry in _REGISTRIES.declared([package_of(name)]):
            if registry.module == name:
                with contextlib.suppress(ImportError):  # without the library, nothing asks for the entry
                    registry.write(importlib.import_module(name), cls, entry)
