"""Describe the state of a file, and how a job used it."""

from __future__ import annotations

import os
import stat
from typing import Any, Final, Literal, NamedTuple

from blake3 import blake3

_DIGEST_BYTES: Final = 16
_PIECE_BYTES: Final = 1 << 20
_CLUTTER: Final = (".", "__pycache__")
"""Prefixes of the directory entries that editors and Python create."""


class Stamp(NamedTuple):
    """The state of a file or a directory that exists.

    Attributes
    ----------
    size_bytes : int
        0 for a directory.
    modified_ns : int or None
        None for a directory.
    digest : bytes or None
        The digest of a file's content, or of the names in a directory. None if the file was not read.
    """

    size_bytes: int
    modified_ns: int | None
    digest: bytes | None

    @property
    def is_folder(self) -> bool:
        """Whether this is the stamp of a directory."""
        return self.modified_ns is None

    def has_size_and_time_of(self, other: Stamp) -> bool:
        """Return whether two stamps are equal apart from their digests."""
        return self.size_bytes == other.size_bytes and self.modified_ns == other.modified_ns


def stamp_of(path: str, *, hashed_bytes: float = -1) -> Stamp | None:
    """Return the stamp of a path, or None if it is missing or cannot be read.

    A file gets a digest if it has at most `hashed_bytes` bytes. `lakeshore.tracking.accesses` ignores the
    calls that this module makes itself, so it must not open files through `pathlib`.
    """
    try:
        found = os.stat(path)  # noqa: PTH116 - see the docstring
        if stat.S_ISDIR(found.st_mode):
            return Stamp(0, None, _digest_of_folder(path))
        digest = None
        if stat.S_ISREG(found.st_mode) and found.st_size <= hashed_bytes:
            digest = _digest_of_file(path)
    except OSError:
        return None
    return Stamp(found.st_size, found.st_mtime_ns, digest)


def _digest_of_folder(path: str) -> bytes:
    names = os.listdir(path)  # noqa: PTH208 - see `stamp_of`
    # Saving or copying a notebook does not change the data beside it.
    data = [name for name in names if not name.startswith(_CLUTTER) and not name.endswith(".ipynb")]
    listing = os.fsencode("\0".join(sorted(data)))
    return blake3(listing).digest(_DIGEST_BYTES)


def _digest_of_file(path: str) -> bytes:
    content = blake3()
    with open(path, "rb") as file:  # noqa: PTH123 - see `stamp_of`
        while piece := file.read(_PIECE_BYTES):
            content.update(piece)
    return content.digest(_DIGEST_BYTES)


class FileUse(NamedTuple):
    """How a job used one path.

    ==============  ==================================================  =====================
    kind            meaning                                             stored as
    ==============  ==================================================  =====================
    ``"read"``      It read the file, or found that there is none.      ``[*stamp]``, ``[]``
    ``"exists"``    It checked for the file, or appended to it.         ``"exists"``
    ``"output"``    It wrote the file without reading it first.         ``{"output": [...]}``
    ``"changing"``  It has read the file, and has started to write it.  ``None``
    ==============  ==================================================  =====================

    Attributes
    ----------
    stamp : Stamp or None
        The state of a file that was read or is an output. None if the job found no file, and for other kinds.
    """

    kind: Literal["read", "exists", "output", "changing"]
    stamp: Stamp | None = None

    def to_stored(self) -> Any:
        """Return the stored form. It contains lists, because the wire format keeps tuples distinct."""
        if self.kind == "read":
            return list(self.stamp or ())
        if self.kind == "output":
            return {"output": list(self.stamp or ())}
        if self.kind == "exists":
            return "exists"
        return None

    @classmethod
    def from_stored(cls, stored: Any) -> FileUse:
        """Convert the result of `to_stored` back."""
        if stored is None:
            return cls("changing")
        if isinstance(stored, dict):
            return cls("output", Stamp(*stored["output"]))
        if not isinstance(stored, list):
            return cls("exists")
        if not stored:
            return cls("read")
        return cls("read", Stamp(*stored))
