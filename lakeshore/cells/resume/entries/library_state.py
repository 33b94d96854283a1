"""Notice that the user's function changes a global of the library that has started it.

A decorator that counts usage, for example, reads its counter after the function. The repeated call would
start with an empty counter.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextvars import ContextVar
from types import FrameType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_standard_or_ours, is_users_module
from lakeshore.cells.resume.entries import contents
from lakeshore.cells.resume.entries.contents import Contents

_LEVELS: Final = 3
_MOST_ITEMS: Final = 1000


class LibraryState:
    """The data in the modules of some frames, as it is now. Snapshots have that of the user's modules."""

    def __init__(self, frames: Iterable[FrameType]) -> None:
        by_name = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in frames}
        self._modules = [
            names
            for name, names in by_name.items()
            if not (is_standard_or_ours(name) or is_users_module(name))
        ]
        self._objects = self._read()

    def has_changed(self) -> bool:
        """Return whether any of that data has been replaced since."""
        now = self._read()
        return len(now) != len(self._objects) or not all(map(operator.is_, now, self._objects))

    def _read(self) -> list[object]:
        return [each for names in self._modules for value in _data_in(names) for each in _within(value, 1)]


def _data_in(names: Mapping[str, Any]) -> Iterator[object]:
    for name, value in dict(names).items():
        is_code = callable(value) or issubclass(type(value), ModuleType)  # an import may add more
        if not (is_code or name.startswith("__") or "cache" in name.lower()):
            yield value


def _within(value: Any, level: int) -> Iterator[object]:
    """Yield a value and the nearest objects in it, including those that belong to this thread or context."""
    yield value
    parts: Iterable[object] = ()
    if level >= _LEVELS or contents.is_constant(value):
        return
    if type(value) is ContextVar:
        parts = [value.get(None)]
    elif issubclass(type(value), threading.local):
        parts = list(vars(value).values())
    elif contents.is_plain(value) and contents.size_of(value) <= _MOST_ITEMS:
        parts = Contents.of(value).parts
    for part in parts:
        yield from _within(part, level + 1)
