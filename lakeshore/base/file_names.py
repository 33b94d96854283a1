"""Decide which strings can be the paths of files, and which of them name the same file."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import unicodedata
from pathlib import Path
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


def folded(name: str) -> str:
    """Return the form that all spellings of a name share on a Mac, whatever their case and normalization.

    See "How does Apple File System handle filenames?" in Apple's APFS Guide.
    """
    return unicodedata.normalize("NFC", unicodedata.normalize("NFD", name).casefold())


def ignores_case(folder: str | Path) -> bool:
    """Return whether a directory finds its entries under other spellings. An empty one has the default."""
    with contextlib.suppress(OSError):
        names = set(os.listdir(os.fsencode(folder)))  # noqa: PTH208 - as bytes, only ASCII letters have a case
        if other := min({name.swapcase() for name in names} - names, default=None):
            return os.path.lexists(Path(folder, os.fsdecode(other)))
    return sys.platform in ("darwin", "win32")


def is_same_file(first: str, second: str) -> bool:
    """Return whether two paths are equal, or lead to the same file."""
    try:
        return first == second or Path(first).samefile(second)
    except (OSError, ValueError):
        return False
