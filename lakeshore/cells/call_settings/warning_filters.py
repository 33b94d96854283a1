"""The warning filters of a call, with their categories by name, since loading one would import a library."""

from __future__ import annotations

import functools
import re
import sys
import warnings
from typing import Any, NamedTuple

from lakeshore.analysis.modules import namespace_of


class _Filter(NamedTuple):
    action: Any
    message: str
    home: str
    category: str
    module: str
    line: int


def _pattern(matcher: Any) -> str:
    return rf"{re.escape(matcher)}\Z" if isinstance(matcher, str) else getattr(matcher, "pattern", "")


def read() -> list[_Filter]:
    """Return the filters, apart from those that lakeshore sets during a submit."""
    entries: tuple[Any, ...] = tuple(warnings.filters)
    return _described(entries)


@functools.lru_cache(maxsize=2)
def _described(entries: tuple[Any, ...]) -> list[_Filter]:
    return [
        _Filter(action, _pattern(message), kind.__module__, kind.__name__, _pattern(module), line)
        for action, message, kind, module, line in entries
        if isinstance(kind, type) and not kind.__module__.startswith("lakeshore.")
    ]


def homes_of(filters: list[Any]) -> set[str]:
    """Return the modules that define the categories."""
    return {_Filter(*each).home for each in filters}


def add(filters: list[Any], home: str | None = None) -> None:
    """Add the filters whose categories are loaded, or only those whose categories one module defines."""
    for each in map(_Filter._make, reversed(filters)):
        if home in (None, each.home) and each.home in sys.modules:
            kind = namespace_of(sys.modules[each.home]).get(each.category)
            if isinstance(kind, type) and issubclass(kind, Warning):
                warnings.filterwarnings(each.action, each.message, kind, each.module, each.line)


def remove(filters: list[Any], kept: list[Any]) -> None:
    """Restore the filters that were `kept`, after those that libraries have added for their own warnings."""
    sent = {(each.home, each.category) for each in map(_Filter._make, filters)}
    added = []
    for entry in warnings.filters:
        _, message, kind, module, _ = entry
        if entry in kept or not isinstance(kind, type):
            continue
        is_specific = message or module or kind.__module__ not in ("builtins", "__main__")
        if is_specific and (kind.__module__, kind.__name__) not in sent:
            added.append(entry)
    warnings.resetwarnings()
    warnings.filters[:] = added + kept  # type: ignore[index]
