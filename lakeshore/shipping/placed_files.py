"""Create, recognize and remove one copy of a sent file, or the placeholder of a file that was not sent.

A large copy is not deleted after its job, but moved to a shelf, from which the next job takes it back.

A placeholder is a dangling link. A listing of its directory is therefore complete, and any program that
tries to read it gets an error. A program that writes to it creates the link's target.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.file_version import FileVersion, PortableVersion
from lakeshore.ids import new_id
from lakeshore.planes.place import short_id
from lakeshore.shipping.file_versions import PIECE_BYTES
from lakeshore.shipping.kernel_guard import TARGET_PREFIX, is_placeholder
from lakeshore.shipping.manifest import OpenContent, SentFile, content_name
from lakeshore.wire.content import size_of

_SHELF_SECONDS: Final = 7 * 86400.0


class Copy(NamedTuple):
    """The version of a file that was put into a directory."""

    content: str
    modified_at: float

    @property
    def modified_ns(self) -> int:
        """The time that a copy gets. Its nanoseconds tell it from other files of the same size and age."""
        return round(self.modified_at * 10**6) * 1000 + int(self.content[:8], 16) % 1000

    def is_at(self, path: str) -> bool:
        """Return whether a file is this copy, unchanged. A large file is never read."""
        if self == PLACEHOLDER:
            return is_placeholder(path)
        try:
            found = os.lstat(path)
        except OSError:
            return False
        version = FileVersion.of(found).portable
        placed = PortableVersion(size_of(self.content), self.modified_ns)
        if version == placed:
            return True
        if not version.may_be_rounded(placed):  # earlier releases also stored whole seconds
            return False
        is_old = found.st_ctime - found.st_mtime > 1  # so an edit would have changed the time
        return (is_old and found.st_size > PIECE_BYTES) or content_name(path) == self.content


PLACEHOLDER: Final = Copy("", 0.0)


def create(path: str, file: SentFile, open_content: OpenContent) -> None:
    """Put a file at a path, replacing what is there."""
    partial = Path(path).with_name(f".lakeshore-{new_id()}")
    try:
        with partial.open("wb") as stream:
            stream.writelines(file.read(open_content))
        if file.is_program:
            partial.chmod(partial.stat().st_mode | 0o100)
        modified_ns = Copy(file.content, file.modified_at).modified_ns
        os.utime(partial, ns=(modified_ns, modified_ns))
        partial.replace(path)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise


def create_placeholder(path: str, label: str = "") -> None:
    """Put a placeholder at a path. Its target ends with `label`."""
    Path(path).symlink_to(TARGET_PREFIX + short_id(path) + label)


def adopt_written(path: str) -> None:
    """Replace a placeholder with the file that a program has written to it, if there is one."""
    with contextlib.suppress(OSError):
        target = os.readlink(path)  # noqa: PTH115 - strings are faster
        if target.startswith(TARGET_PREFIX):
            Path(path).with_name(target).replace(path)


class Shelf:
    """Copies that no job is using. Each path has one version there, for a week after its last job."""

    def __init__(self, state: Path, folder: Path) -> None:
        self._folder = state / "shelf"
        if folder.stat().st_dev != state.stat().st_dev:  # a file cannot be moved to another disk
            self._folder = folder / ".lakeshore-shelf"

    def _place_of(self, path: str, copy: Copy) -> str:
        return f"{self._folder}/{short_id(path)}-{copy.content}"

    def put(self, path: str, copy: Copy) -> None:
        """Move a copy to the shelf, or else delete it."""
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            Path(path).replace(self._place_of(path, copy))
        except OSError:
            Path(path).unlink()

    def take(self, path: str, copy: Copy) -> bool:
        """Move a copy back to its path. Return whether it was on the shelf."""
        place = self._place_of(path, copy)
        if not copy.is_at(place):  # a process may have kept it open, and written to it
            return False
        try:
            Path(place).replace(path)
        except OSError:
            return False
        return True

    def tidy(self, superseded: Iterable[str]) -> None:
        """Delete the old copies, and those of these paths."""
        ids = set(map(short_id, superseded))
        oldest = time.time() - _SHELF_SECONDS
        with contextlib.suppress(OSError), os.scandir(self._folder) as entries:
            for entry in entries:
                if entry.name.partition("-")[0] in ids or entry.stat().st_ctime < oldest:
                    Path(entry.path).unlink()
