"""Let integrations supply behavior, such as pickling, to packages that must not name their libraries."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Generic, NamedTuple, TypeVar

from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import report_once

T = TypeVar("T")

HEAP_TYPE = 1 << 9


class _Entry(NamedTuple, Generic[T]):
    module: str
    class_name: str
    value: T
    needs: Needs | None

    def is_supported(self) -> bool:
        """Return whether the library has what the entry needs, and show a note if it does not."""
        problem = self.needs and self.needs.problem(registry.package_of(self.module))
        if problem:
            report_once(f"{problem}.")
        return not problem

    def is_for(self, kind: type) -> bool:
        """Return whether the entry's module defines or exports this class."""
        if self.class_name != kind.__name__:
            return False
        exported = libraries.attributes_of(sys.modules.get(self.module)).get(self.class_name)
        return exported is kind or f"{getattr(kind, '__module__', '')}.".startswith(f"{self.module}.")

    def check_spelling(self, kind: type) -> None:
        """Show a note if the entry names no class, and was probably meant for this one."""
        import difflib

        if self.is_for(kind) or self.class_name in libraries.attributes_of(sys.modules.get(self.module)):
            return
        name = self.class_name or self.module.rpartition(".")[2]
        if difflib.get_close_matches(name, [kind.__name__], cutoff=0.8):
            target = f"{self.module}:{self.class_name}".rstrip(":")
            meant = f"{kind.__module__}:{kind.__name__}"
            report_once(f"lakeshore cannot find the class `{target}` of an integration. Is it `{meant}`?")


def _guarded(function: Callable[..., Any], needs: Needs, package: str) -> Any:
    """Make a function return None, with a note, if an instance lacks an attribute that it needs."""

    def guarded(*args: Any) -> Any:
        try:
            return function(*args)
        except AttributeError as error:
            if error.name is None or error.name not in needs.attributes:
                raise
            report_once(f"{needs.lack_of(error.name, package)}.")
            return None

    return guarded


class Feature(Generic[T]):
    """The values that integrations provide for one purpose, such as the reducers of their classes.

    The package that uses the values creates the feature. It must not ask for them while it is being imported,
    because the integrations import it.

    Parameters
    ----------
    topic : str
        The submodule of each built-in integration that adds to this feature.
    """

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self._entries: dict[str, list[_Entry[T]]] = {}  # by package
        self._by_class: dict[int, tuple[weakref.ref[type], T | None]] = {}  # by `id`

    def add(self, target: str, value: T, needs: Needs | None = None) -> None:
        """Provide a value.

        Parameters
        ----------
        target : str
            The library's module to which the value applies, or its class as ``"module:Class"``.
        value : object
            The value, whose type depends on the feature.
        needs : Needs, optional
            The version and the private names without which the value must not be used.
        """
        module, _, class_name = target.partition(":")
        package = registry.package_of(module)
        if needs and needs.attributes and callable(value):
            value = _guarded(value, needs, package)
        entries = self._entries.setdefault(package, [])
        entries.append(_Entry(module, class_name, value, needs))
        self._by_class.clear()

    def _entries_of(self, package: str) -> list[_Entry[T]]:
        registry.load(package, self.topic)
        return self._entries.get(package, [])

    def active(self) -> list[T]:
        """Return the values whose modules are completely imported."""
        entries = [entry for package in registry.imported() for entry in self._entries_of(package)]
        loaded = [entry for entry in entries if libraries.loaded(entry.module) is not None]
        return [entry.value for entry in loaded if entry.is_supported()]

    def declared(self, packages: Iterable[str] | None = None) -> list[T]:
        """Return the values for some or all packages, even if they are not imported. Needs are ignored."""
        chosen = registry.packages() if packages is None else packages
        return [entry.value for package in chosen for entry in self._entries_of(package)]

    def with_modules(self, packages: Iterable[str]) -> list[tuple[str, T]]:
        """Return the values that `declared` returns, each after the name of its module."""
        return [(entry.module, entry.value) for package in packages for entry in self._entries_of(package)]

    def modules(self, package: str) -> list[str]:
        """Return the modules of a package for which there are values."""
        return list(dict.fromkeys(entry.module for entry in self._entries_of(package)))

    def for_module(self, name: str) -> list[T]:
        """Return the values for an imported module."""
        entries = self._entries_of(registry.package_of(name))
        return [entry.value for entry in entries if entry.module == name and entry.is_supported()]

    def for_class(self, kind: type) -> T | None:
        """Return the value for a class or its nearest base, or None. This is fast enough for each object."""
        key = id(kind)
        known = self._by_class.get(key)
        if known is None:
            # The reference is weak, since a notebook's class may hold on to large values.
            known = weakref.ref(kind, lambda _: self._by_class.pop(key, None)), self._search(kind)
            self._by_class[key] = known
        return known[1]

    def _search(self, kind: type) -> T | None:
        for base in kind.__mro__[:-1]:
            home = registry.package_of(getattr(base, "__module__", ""))
            # An extension class that declares no module claims to be built in. Proxies may be static types.
            is_homeless = home == "builtins" and (base.__flags__ & HEAP_TYPE or "__wrapped__" in vars(base))
            for package in registry.imported() if is_homeless else [home]:
                for entry in self._entries_of(package):
                    if entry.is_for(base) and entry.is_supported():
                        return entry.value
                    if package in registry.plugins():
                        entry.check_spelling(base)
        return None
