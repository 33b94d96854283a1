"""The notes below the status line of a cell, and the lists of names in them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

_MOST_NAMED: Final = 8


class Remark(str):
    """An informational note. Plain strings are displayed as warnings."""

    __slots__ = ()


def listed(names: Collection[str], form: str = "`{}`") -> str:
    """Format names for a message, abbreviating a long list."""
    shown = ", ".join(form.format(name) for name in list(names)[:_MOST_NAMED])
    if len(names) <= _MOST_NAMED:
        return shown
    return f"{shown} and {len(names) - _MOST_NAMED} more"
