"""Decide from its metadata whether a file is unchanged, in the same way throughout lakeshore."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final, NamedTuple, Self

if TYPE_CHECKING:
    from pathlib import Path  # `import lakeshore` loads this module

_SECOND_NS: Final = 10**9
_SETTLED_NS: Final = 2 * _SECOND_NS
"""The coarsest resolution of file times, which is that of FAT."""


class PortableVersion(NamedTuple):
    """The part of a `FileVersion` that a copy keeps, and that all machines with a shared disk agree on."""

    size_bytes: int
    modified_ns: int

    def __str__(self) -> str:
        return f"{self.size_bytes} {self.modified_ns}"

    def may_be_rounded(self, exact: PortableVersion) -> bool:
        """Return whether a file system with coarser times may have stored `exact` as this version."""
        is_same_second = self.modified_ns // _SECOND_NS == exact.modified_ns // _SECOND_NS
        return self.size_bytes == exact.size_bytes and is_same_second and self.modified_ns % 100 == 0


class FileVersion(NamedTuple):
    """One state of a file or a directory.

    On one machine, compare whole versions. Between machines and in stored records, compare `portable`.

    Attributes
    ----------
    changed_ns : int
        The time of the last change of status. It reveals an edit whose modification time was set back.
    """

    portable: PortableVersion
    device: int
    inode: int
    changed_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> Self:
        """Return the version in the result of a ``stat`` call."""
        portable = PortableVersion(status.st_size, status.st_mtime_ns)
        return cls(portable, status.st_dev, status.st_ino, status.st_ctime_ns)

    def ignoring_status(self) -> Self:
        """Return a version that stays equal if the file is renamed, linked or given other permissions."""
        return self._replace(changed_ns=0)

    def is_settled(self) -> bool:
        """Return whether the version is so old that another edit could not leave its times unchanged."""
        return time.time_ns() - max(self.portable.modified_ns, self.changed_ns) >= _SETTLED_NS


def modified_at(path: Path, default: float) -> float:
    """Return when a file was last written, or `default` if that cannot be found out."""
    try:
        return path.stat().st_mtime
    except OSError:
        return default
