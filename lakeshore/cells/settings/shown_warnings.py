"""Show a library's warning once in a process's cells, as a kernel does, and not once in every job.

Each module has a registry of the warnings that it has shown. Python discards its entries whenever the filters
have been touched, which happens between any two jobs, and detects that by a version number in the registry.
"""

from __future__ import annotations

import contextlib
import sys
import warnings
from collections.abc import Iterator
from typing import Any

from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.parsing import without_warnings


class ShownWarnings:
    """The registries that were valid at the end of the last cell, and the filters at that time."""

    def __init__(self) -> None:
        self._registries: list[dict[Any, Any]] = []
        self._filters: list[Any] = []

    @contextlib.contextmanager
    def continued(self) -> Iterator[None]:
        """Run a cell as if nothing had touched the filters since the last one, unless they differ."""
        if self._registries and self._filters == warnings.filters:
            version = _version_of_filters()
            for registry in self._registries:
                registry["version"] = version
        try:
            yield
        finally:
            self._filters = list(warnings.filters)
            self._registries = list(_valid_registries())


@contextlib.contextmanager
def keeping_shown() -> Iterator[None]:
    """Let the block touch and restore the filters, without making a running cell repeat its warnings."""
    registries = list(_valid_registries())
    try:
        yield
    finally:
        version = _version_of_filters()
        for registry in registries:
            registry["version"] = version


def _valid_registries() -> Iterator[dict[Any, Any]]:
    version = _version_of_filters()
    for module in list(sys.modules.values()):
        registry = namespace_of(module).get("__warningregistry__")
        if type(registry) is dict and registry.get("version") == version:
            yield registry


def _version_of_filters() -> object:
    """Return the version that a warning writes into its registry. Python has no function that returns it."""
    registry: dict[Any, Any] = {}
    with without_warnings():
        warnings.warn_explicit("", UserWarning, __file__, 0, registry=registry)
    return registry.get("version")
