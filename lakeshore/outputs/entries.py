"""List the files of a key, and identify their versions."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import stat
import zlib
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from lakeshore.base.file_version import FileVersion, PortableVersion


class Entry(NamedTuple):
    """One version of a file, or a directory, or a symbolic link within a directory.

    Attributes
    ----------
    name : str
        The path relative to the root.
    target : str
        The text of a link. For a file whose key is a link, the name of the real file.
    checksum : int or None
        The CRC-32 of a small file, by which the file is recognized in a copy of the project.
    is_made : bool
        Whether the job wrote this version, instead of finding it.
    """

    name: str
    kind: Literal["file", "folder", "link"]
    size_bytes: int = 0
    modified_ns: int = 0
    target: str = ""
    checksum: int | None = None
    is_made: bool = False

    @property
    def real_name(self) -> str:
        """The name under which other keys may refer to the same file."""
        return self.target if self.target and self.kind == "file" else self.name

    @property
    def id(self) -> str:
        """The name of this version. `ending` makes sure that different contents have different ids."""
        content = self.target if self.kind == "link" else f"{self.size_bytes} {self.modified_ns}"
        text = f"{self.real_name}\0{self.kind} {content}"
        return hashlib.blake2b(os.fsencode(text), digest_size=12).hexdigest()

    def is_at(self, path: Path) -> bool:
        """Return whether a path has this version."""
        try:
            if self.kind == "folder":
                return path.is_dir()
            if self.kind == "link":
                return _target_of(path, self.name) == self.target
            status = path.stat()
            if self.checksum is not None:
                return status.st_size == self.size_bytes and checksum_of(path) == self.checksum
        except OSError:
            return False
        found = FileVersion.of(status).portable
        exact = PortableVersion(self.size_bytes, self.modified_ns)
        # An archive keeps only whole seconds.
        return found == exact or (found.modified_ns % 10**9 == 0 and found.may_be_rounded(exact))


def checksum_of(path: Path) -> int:
    """Return the checksum of a small file."""
    return zlib.crc32(path.read_bytes())


def scan(base: Path, key: str) -> list[Entry]:
    """Return the entries of ``base/key``, each directory before its contents. A missing key has none."""
    try:
        entries = list(_entries(str(base / key), key, (base / key).stat()))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
            return []
        raise
    if not (base / key).is_symlink() or not (base / key).resolve().is_relative_to(base.resolve()):
        return entries
    real = (base / key).resolve().relative_to(base.resolve()).as_posix()
    return [
        entry._replace(target=real + entry.name.removeprefix(key)) if entry.kind == "file" else entry
        for entry in entries
    ]


def _target_of(link: Path, name: str) -> str:
    """Return the text of a link. It is relative within its top directory, so that it works in a copy."""
    target = link.readlink()
    if "/" in name and target.is_relative_to(link.parents[name.count("/") - 1]):
        return os.path.relpath(target, link.parent)
    return str(target)


def _entries(path: str, name: str, status: os.stat_result) -> Iterator[Entry]:
    if stat.S_ISREG(status.st_mode):
        yield Entry(name, "file", *FileVersion.of(status).portable)
    elif stat.S_ISLNK(status.st_mode):
        yield Entry(name, "link", target=_target_of(Path(path), name))
    elif stat.S_ISDIR(status.st_mode):
        yield Entry(name, "folder")
        with os.scandir(path) as items:
            for item in items:
                with contextlib.suppress(FileNotFoundError, PermissionError):
                    yield from _entries(item.path, f"{name}/{item.name}", item.stat(follow_symlinks=False))


def parents_of(name: str) -> Iterator[str]:
    """Yield the directories that contain a relative path, the innermost first."""
    while name := name.rpartition("/")[0]:
        yield name


def covering(name: str, keys: Container[str]) -> str | None:
    """Return the innermost of `keys` that is `name` or contains it."""
    return next((each for each in (name, *parents_of(name)) if each in keys), None)


def is_within(name: str, key: str) -> bool:
    """Return whether `name` is a key, or is in its directory."""
    return name == key or name.startswith(f"{key}/")
