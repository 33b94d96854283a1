"""Describe the state of a file, and how a job used it."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from blake3 import blake3

from lakeshore.base.file_version import FileVersion

UseKind = Literal["read", "exists", "output", "changing", "maybe", "unused"]

_DIGEST_BYTES: Final = 16
_PIECE_BYTES: Final = 1 << 16
"""A larger buffer would be mapped and unmapped for each read, which takes longer than a small file does."""
_NO_FILE: Final = (OSError, ValueError)
"""The errors for a missing file, and for a text with a character that no path can have."""


class Stamp(NamedTuple):
    """The state of a file or a directory that exists: the stored form of a `PortableVersion` and a digest.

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


def stamp_of(
    path: str, *, hashed_bytes: float = -1, in_use: Mapping[tuple[int, int], int] = {}
) -> Stamp | None:
    """Return the stamp of a path, or None if it is missing or cannot be read.

    A file gets a digest if it has at most `hashed_bytes` bytes. `lakeshore.tracking.accesses` ignores the
    calls that this module makes itself, so it must not open files through `pathlib`.

    `in_use` is a result of `open_files`.
    """
    try:
        found = os.stat(path)  # noqa: PTH116 - see the docstring
        if stat.S_ISDIR(found.st_mode):
            return stamp_of_names(names_in(path))
        digest = None
        if stat.S_ISREG(found.st_mode) and found.st_size <= hashed_bytes:
            descriptor = in_use.get((found.st_dev, found.st_ino))
            digest = _digest_of_file(path) if descriptor is None else _digest_of_open(descriptor, found)
    except _NO_FILE:
        return None
    return Stamp(*FileVersion.of(found).portable, digest)


def time_stamp_of(path: str) -> Stamp | None:
    """Return a stamp that is compared by its size and time, even for a directory."""
    try:
        found = os.stat(path)  # noqa: PTH116 - see `stamp_of`
    except _NO_FILE:
        return None
    return Stamp(*FileVersion.of(found).portable, None)


def has_digest_of(path: str, stamp: Stamp) -> bool:
    """Return whether a path has the content of a stamp. A file that has grown is not read."""
    now = stamp_of(path, hashed_bytes=stamp.size_bytes)
    return now is not None and now.digest is not None and now.digest == stamp.digest


def begins_with(path: str, stamp: Stamp | None) -> bool:
    """Return whether a file still has the content of a stamp at its start, as a log that has grown does."""
    with contextlib.suppress(*_NO_FILE):
        if stamp is not None and stamp.digest is not None and stat.S_ISREG(os.stat(path).st_mode):  # noqa: PTH116
            return _digest_of_file(path, stamp.size_bytes) == stamp.digest
    return False


def is_clutter(name: str) -> bool:
    """Return whether editors, Jupyter or Python create entries of this name beside the user's data."""
    return name.startswith((".", "__pycache__")) or name.endswith((".ipynb", "~"))


def names_in(folder: str) -> list[str]:
    """Return the names in a directory, without the clutter."""
    return [name for name in os.listdir(folder) if not is_clutter(name)]  # noqa: PTH208 - see `stamp_of`


def stamp_of_names(names: list[str]) -> Stamp:
    """Return the stamp of a directory that has these names."""
    listing = os.fsencode("\0".join(sorted(names)))
    return Stamp(0, None, blake3(listing).digest(_DIGEST_BYTES))


def open_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """Yield the file descriptors of this process. On Windows there are none."""
    with contextlib.suppress(OSError):
        for name in os.listdir("/dev/fd"):  # noqa: PTH208 - see `stamp_of`
            with contextlib.suppress(OSError):  # such as the descriptor of this listing
                yield int(name), os.fstat(int(name))


def open_files() -> dict[tuple[int, int], int]:
    """Return a descriptor for the `identity_of` each file that this process has open."""
    return {(status.st_dev, status.st_ino): descriptor for descriptor, status in open_descriptors()}


def _digest_of_open(descriptor: int, found: os.stat_result) -> bytes | None:
    """Read the file through a descriptor that this process already has.

    Closing a second descriptor would release the locks that a database holds on the file:
    https://www.sqlite.org/howtocorrupt.html#posix_close_bug
    """
    content = blake3()
    with contextlib.suppress(OSError):  # it is only open for writing, or has been closed
        for offset in range(0, found.st_size, _PIECE_BYTES):
            content.update(os.pread(descriptor, _PIECE_BYTES, offset))
        if found.st_size and os.path.samestat(os.fstat(descriptor), found):  # the number may have been reused
            return content.digest(_DIGEST_BYTES)
    return None


def identity_of(path: str) -> tuple[int, int] | None:
    """Return the device and the inode of a file, or None if it is missing."""
    try:
        found = os.stat(path)  # noqa: PTH116 - see `stamp_of`
    except _NO_FILE:
        return None
    return found.st_dev, found.st_ino


def _digest_of_file(path: str, most_bytes: int = sys.maxsize) -> bytes:
    content = blake3()
    descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))  # `open` makes three more calls
    try:
        while piece := os.read(descriptor, min(_PIECE_BYTES, most_bytes)):
            content.update(piece)
            most_bytes -= len(piece)
    finally:
        os.close(descriptor)
    return content.digest(_DIGEST_BYTES)


class FileUse(NamedTuple):
    """How a job used one path.

    ================  ===========================================================  ======================
    kind              meaning                                                      stored as
    ================  ===========================================================  ======================
    ``"read"``        It read or removed the file, or found that there is none.    ``[*stamp]``, ``[]``
    ``"exists"``      It checked for the file, or created the directory.           ``"exists"``
    ``"output"``      It wrote the file without reading it first.                  ``{"output": [...]}``
    ``"changing"``    It has started to write the file, and has not finished.      ``None``
    ``"maybe"``       C code or another program may have read the file.            ``"maybe ..."``
    ``"unused"``      This withdraws an earlier report.                            ``"unused"``
    ================  ===========================================================  ======================

    Stored jobs may have further kinds, which are read as ``"unused"``.

    Attributes
    ----------
    stamp : Stamp or None
        The state of the file. None if there was no file, and for other kinds.
    """

    kind: UseKind
    stamp: Stamp | None = None
    period: tuple[int, int] = (0, 0)  # unused, but stored snapshots have their fields by position

    def to_stored(self) -> Any:
        """Return the stored form. It contains lists, because the wire format keeps tuples distinct."""
        if self.kind == "read":
            return list(self.stamp or ())
        if self.kind == "output":
            return {"output": list(self.stamp or ())}
        if self.kind == "changing":
            return None
        if self.stamp is None:
            return self.kind
        size_bytes, modified_ns, digest = self.stamp
        return (
            f"{self.kind} {size_bytes} {'' if modified_ns is None else modified_ns} {(digest or b'').hex()}"
        )

    @classmethod
    def from_stored(cls, stored: Any) -> FileUse:
        """Convert the result of `to_stored` back."""
        if stored is None:
            return cls("changing")
        if isinstance(stored, dict):
            return cls("output", Stamp(*stored["output"]))
        if isinstance(stored, list):
            return cls("read", Stamp(*stored) if stored else None)
        kind, *fields = stored.split(" ")
        if kind not in get_args(UseKind):
            return cls("unused")
        if not fields:
            return cls(kind)
        size, modified, digest = fields
        return cls(kind, Stamp(int(size), int(modified) if modified else None, bytes.fromhex(digest) or None))


ABSENCES: Final = (FileUse("read"), FileUse("maybe"))
"""The uses of a file that was looked for and did not exist."""
