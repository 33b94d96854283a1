"""Read files and directories for many submits in a row, without reading again what has not changed."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.base.file_version import FileVersion
from lakeshore.errors import ContentError
from lakeshore.shipping.manifest import MOST_FILES
from lakeshore.wire.content import name_of, new_hash, size_of
from lakeshore.wire.large import Source

PIECE_BYTES: Final = 8 * 1024 * 1024
"""A larger file is stored in pieces of this size, so that only those that have changed are sent again."""
_MOST_REMEMBERED: Final = 2 * MOST_FILES


class LocalFile(NamedTuple):
    """A version of a file. `pieces` has the content name of each `PIECE_BYTES`, and `data` may have all."""

    path: Path
    content: str
    pieces: tuple[str, ...]
    modified_at: float
    is_program: bool
    data: bytes | None

    def piece(self, index: int) -> bytes:
        """Return a piece. If the file has changed since, the plane finds that it does not match its name."""
        start = index * PIECE_BYTES
        if self.data is not None:
            return self.data[start : start + PIECE_BYTES]
        try:
            with self.path.open("rb") as file:
                file.seek(start)
                return file.read(size_of(self.pieces[index]))
        except OSError as error:
            raise ContentError(
                f"{self.path} could not be read while it was being sent ({error.strerror}). Submit again."
            ) from None


_known: dict[Path, tuple[FileVersion, LocalFile]] = {}


def read_file(
    path: Path, *, keeps_data: bool = False, progress: Callable[[int], object] = lambda _: None
) -> LocalFile:
    """Return the current version of a file. Raise `OSError` on failure."""
    found = path.stat()
    version = FileVersion.of(found)
    is_settled = version.is_settled()
    if not keeps_data and path in _known:
        known_version, known = _known[path]
        if known_version == version:
            return known
    digest = new_hash()
    pieces = []
    kept = []
    n_bytes = 0
    with path.open("rb") as stream:
        while data := stream.read(PIECE_BYTES):
            digest.update(data)
            pieces.append(name_of(Source.of(data)))
            n_bytes += len(data)
            progress(n_bytes)
            if keeps_data:
                kept.append(data)
    content = f"{digest.hexdigest()}-{n_bytes}"
    file = LocalFile(path, content, tuple(pieces), found.st_mtime, bool(found.st_mode & 0o100), None)
    if keeps_data:
        return file._replace(data=b"".join(kept))
    if is_settled:
        remember(_known, path, (version, file), most=_MOST_REMEMBERED)
    return file


def local_content(path: Path | str) -> str | None:
    """Return the content name of a file, which is read once per version, or None if it is unreadable."""
    path = Path(path).absolute()
    try:
        return read_file(path).content if path.is_file() else None
    except OSError:
        return None


class Listings:
    """The entries of the directories in and around `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known: dict[str, tuple[FileVersion, list[str]]] = {}

    def entries(self, name: str) -> list[str]:
        """Return the sorted names in a directory, or nothing if it cannot be read."""
        path = self._folder / name
        try:
            version = FileVersion.of(path.stat())
            is_settled = version.is_settled()
            if name in self._known:
                known_version, entries = self._known[name]
                if known_version == version:
                    return entries
            entries = sorted(os.listdir(path))  # noqa: PTH208 - strings are faster
        except OSError:
            return []
        if is_settled:
            self._known[name] = (version, entries)
        return entries
