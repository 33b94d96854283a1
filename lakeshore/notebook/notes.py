"""The notes below the status line of a cell, and the lists of names in them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from lakeshore.base.text import some

_MOST_NAMED: Final = 8


class Remark(str):
    """An informational note. Plain strings are displayed as warnings."""

    __slots__ = ()


def listed(names: Collection[str], form: str = "`{}`") -> str:
    """Format names for a message, abbreviating a long list."""
    return some([form.format(name) for name in names], _MOST_NAMED)


def abridged(names: Sequence[str], most: int, separator: str = ", ") -> str:
    """Join the first `most` names, followed by an ellipsis if there are others."""
    if len(names) > most:
        names = [*names[:most], "…"]
    return separator.join(names)
