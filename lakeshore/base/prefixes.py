"""Compare the beginnings of sequences. Python 3.15 deprecates `os.path.commonprefix`."""

from __future__ import annotations

from collections.abc import Sequence


def shared_length(*sequences: Sequence[object]) -> int:
    """Return the number of items with which all sequences start."""
    for position, items in enumerate(zip(*sequences, strict=False)):
        if items.count(items[0]) < len(items):
            return position
    return min(map(len, sequences), default=0)
