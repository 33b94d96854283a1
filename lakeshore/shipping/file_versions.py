"""Read files and directories for many submits in a row, without reading again what has not changed."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.shipping.manifest import SentFile
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

INLINE_BYTES: Final = 64 * 1024
"""A smaller file is stored inside the manifest, which saves a request for each file."""
_SETTLED_SECONDS: Final = 2.0
"""The coarsest resolution of file times. Within it, a second edit may leave the times unchanged."""
_MOST_REMEMBERED: Final = 10_000


class _Version(NamedTuple):
    """The facts about a file or directory that change when it is edited or replaced."""

    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int


def _settled_version(found: os.stat_result) -> _Version | None:
    """Return the version of a file, or None if it was edited too recently to be recognized later."""
    if time.time() - max(found.st_mtime, found.st_ctime) < _SETTLED_SECONDS:
        return None
    return _Version(found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


_content_names: dict[tuple[Path, _Version], str] = {}


def read_file(path: Path) -> tuple[SentFile, Source | None]:
    """Return a file's record, and its bytes if they are not in the record. Raise `OSError` on failure."""
    found = path.stat()
    is_program = bool(found.st_mode & 0o100)
    version = _settled_version(found)
    if version is not None and (path, version) in _content_names:
        # The plane usually has this content already. If not, it checks the bytes against their name.
        record = SentFile(_content_names[path, version], found.st_mtime, is_program, None)
        return record, Source(found.st_size, lambda: [path.read_bytes()])
    data = path.read_bytes()
    source = Source.of(data)
    content = name_of(source)
    if len(data) < INLINE_BYTES:
        return SentFile(content, found.st_mtime, is_program, data), None
    if version is not None:
        if len(_content_names) >= _MOST_REMEMBERED:
            _content_names.clear()
        _content_names[path, version] = content
    return SentFile(content, found.st_mtime, is_program, None), source


class Listings:
    """The entries of the directories in and around `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known: dict[str, tuple[_Version, list[str]]] = {}

    def entries(self, name: str) -> list[str]:
        """Return the sorted names in a directory, or nothing if it cannot be read."""
        path = self._folder / name
        try:
            version = _settled_version(path.stat())
            if name in self._known:
                known_version, entries = self._known[name]
                if known_version == version:
                    return entries
            entries = sorted(os.listdir(path))  # noqa: PTH208 - strings are faster
        except OSError:
            return []
        if version is not None:
            self._known[name] = (version, entries)
        return entries
