"""Recognizes the small values that consist only of numbers, strings and paths."""

from __future__ import annotations

from pathlib import PurePath
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS

_SMALL_PARTS: Final = 1000
_SMALL_CHARACTERS: Final = 1000


def is_small_data(value: object) -> bool:
    """Return whether a value consists of a few numbers, strings and paths in built-in containers."""
    parts: list[Any] = [value]
    for part in parts:  # the list grows in this loop
        kind = type(part)
        if kind in (tuple, list, set, frozenset, dict):
            if len(parts) + len(part) > _SMALL_PARTS:
                return False
            parts += [*part, *part.values()] if kind is dict else part
        elif kind in (str, bytes):
            if len(part) > _SMALL_CHARACTERS:
                return False
        elif kind not in ATOMS and not issubclass(kind, PurePath):
            return False
    return True
