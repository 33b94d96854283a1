"""Collects the file keys that a generator yields. They become its result if it returns None."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lakeshore.keys import strings

MANIFEST_BYTES = 1 << 20
"""The maximum total size of the yielded keys that can become a generator's result."""
_NUMBERS = frozenset({int, float, bool, type(None)})


class Yields:
    """The keys that a generator has yielded, and the values themselves if they can form a key manifest."""

    __slots__ = ("_length", "_values", "keys")

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self._values: list[Any] | None = []
        self._length = 0

    @property
    def are_keys(self) -> bool:
        """Whether the values so far can be part of a key manifest."""
        return self._values is not None

    def add(self, value: Any) -> None:
        """Add one yielded value."""
        if self._length > MANIFEST_BYTES:
            return
        kind = type(value)
        if kind in _NUMBERS or (kind is dict and value and _NUMBERS.issuperset(map(type, value.values()))):
            self._values = None  # a training loop yields such a value in each step, so save the search
            return
        if kind is str:
            parts: Sequence[Any] = (value,)
        elif kind is list:
            parts = value
        elif kind is dict:
            parts = tuple(value.values())
        else:
            parts = tuple(strings(value))
            self._values = None
        if not all(type(part) is str for part in parts):
            self._values = None
            parts = tuple(strings(value))
        self.keys.update(parts)
        self._length += sum(map(len, parts))
        if self._length > MANIFEST_BYTES:
            self._values = None
        elif self._values is not None:
            self._values.append(value)

    def continue_from(self, other: Yields) -> None:
        """Replace what this object has collected with the state of another."""
        self.keys = other.keys
        self._values = other._values
        self._length = other._length

    def manifest(self) -> Any:
        """Combine the yielded values into one key manifest, or return None if they are not all keys.

        Lists are concatenated and dicts are merged. Any other values are returned as a list.
        """
        values = self._values
        if not values:
            return None
        kinds = {type(value) for value in values}
        if kinds == {list}:
            return [key for value in values for key in value]
        if kinds == {dict}:
            return {name: key for value in values for name, key in value.items()}
        return values
