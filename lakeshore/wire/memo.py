"""Remembers how the large objects that several jobs of one submit share were serialized."""

from __future__ import annotations

import operator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

T = TypeVar("T")
_UNCHANGING: Final = frozenset({type(None), bool, int, float, str, bytes})


@dataclass(slots=True)
class _Entry(Generic[T]):
    """`items` is a copy of a list from before user code last ran. `is_current` says that it is equal."""

    value: Any
    result: T
    items: list[Any] | None = None
    is_current: bool = True


class Memo(Generic[T]):
    """Results by the identity of objects, which it keeps alive."""

    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries: dict[int, _Entry[T]] = {}

    def get(self, value: Any) -> T | None:
        """Return the result for an object, or None if there is none or the object may have changed."""
        entry = self._entries.get(id(value))
        if entry is None:
            return None
        if not entry.is_current:
            assert entry.items is not None
            entry.is_current = len(value) == len(entry.items) and all(map(operator.is_, value, entry.items))
        return entry.result if entry.is_current else None

    def put(self, value: object, result: T) -> None:
        """Remember the result for an object."""
        self._entries[id(value)] = _Entry(value, result)

    def expire(self) -> None:
        """Prepare for user code to run. Only lists of plain values are kept, as their changes are visible."""
        for key, entry in list(self._entries.items()):
            is_new_list = entry.items is None and type(entry.value) is list
            if is_new_list and _UNCHANGING.issuperset(map(type, entry.value)):
                entry.items = entry.value.copy()
            if entry.items is None or not entry.is_current:  # the latter was not used by the last job
                del self._entries[key]
            entry.is_current = False
