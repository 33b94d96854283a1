"""Decide which strings can be the paths of files."""

from __future__ import annotations

import re
from typing import Final

UNUSABLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""Matches a control character, or a surrogate, which stands for a byte of a name that is not UTF-8."""


def is_usable_path(text: str) -> bool:
    """Return whether a string can be stored, sent and shown as a path.

    `str.isprintable` is too strict. It rejects the narrow space in the name of a Mac's screenshot, the
    joiners in emoji and in Persian, and every character that is newer than the running Python.
    """
    return text.isprintable() or UNUSABLE.search(text) is None


def words_of(command: str) -> list[str]:
    """Split a command as a shell does. `str.split` would also split a name at a no-break space."""
    return re.findall(r"\S+", command, re.ASCII)
