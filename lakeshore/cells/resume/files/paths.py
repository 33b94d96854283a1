"""Name files in one way, whatever path or descriptor the cell has used."""

from __future__ import annotations

import os
import stat
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_version import FileVersion, PortableVersion
from lakeshore.base.text import some
from lakeshore.job_files.patches import in_project
from lakeshore.job_files.view import is_same, status_of

CLOCK_NS: Final = 10**7
"""How far the time of a file may lag behind the clock."""
_MOST_SIMILAR: Final = 5
_MOST_NAMES: Final = 12
_PATH_BYTES: Final = 1024
"""The size of the buffer for ``F_GETPATH``, which is ``MAXPATHLEN`` on macOS."""


class Version(PortableVersion):
    """The name under which snapshots store a version. A cell may resume on another machine."""


def version_of(path: str | Path) -> Version | None:
    """Return the version of a file or link, zeros for a directory, or None if there is none."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(found.st_mode):
        return Version(0, 0)
    return Version(*FileVersion.of(found).portable)


def size_of(path: str) -> int:
    """Return the size of a file or link, or 0 if there is none."""
    version = version_of(path)
    return 0 if version is None else version.size_bytes


def is_folder(path: str) -> bool:
    """Return whether a path is a directory, and not a link to one."""
    return stat.S_ISDIR(mode_of(path))


def is_special(path: str) -> bool:
    """Return whether a path is a pipe, a socket or a device."""
    return stat.S_IFMT(mode_of(path)) not in (0, stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def mode_of(path: str) -> int:
    """Return the mode of a file or link, or 0 if there is none."""
    try:
        return os.lstat(path).st_mode
    except OSError:
        return 0


def path_of(descriptor: int) -> str:
    """Return the path under which the job now finds an open file or directory."""
    if sys.platform != "darwin":
        path = in_project(os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115 - this runs for each write
        former = path.removesuffix(" (deleted)")  # another job may only have replaced the project's version
        return former if former != path and is_same(status_of(former), os.fstat(descriptor)) else path
    import fcntl  # Windows has none

    found = fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_PATH_BYTES))
    return in_project(os.fsdecode(found.rstrip(b"\0")))


def target_of(given: Any) -> str:
    """Return the file that opening a path or a descriptor leads to."""
    if isinstance(given, int):
        return path_of(given)
    return os.path.realpath(os.fsdecode(given))


def entry_of(given: Any, folder_descriptor: int | None = None) -> str:
    """Return the directory entry that a path names. Unlike with `target_of`, it may be a link."""
    path = Path(os.fsdecode(given))
    if folder_descriptor is not None and folder_descriptor >= 0:
        path = path_of(folder_descriptor) / path
    return os.path.normpath(Path(os.path.realpath(path.parent), path.name))


def entries_under(folder: str) -> Iterator[str]:
    """Yield all that a directory contains, each subdirectory after its contents."""
    for parent, folders, files in os.walk(folder, topdown=False):
        for name in (*files, *folders):
            yield str(Path(parent, name))


def relative(path: str) -> str:
    """Return a path relative to the working directory if it is in that, and otherwise unchanged."""
    return path.removeprefix(os.path.realpath(os.curdir) + os.sep)


def shown(paths: Iterable[str]) -> str:
    """Format paths for a message. Many similar files become a pattern, so that they do not hide others."""
    groups = defaultdict[str, list[str]](list)
    for path in map(Path, sorted(paths)):
        groups[f"{path.parent}{os.sep}*{path.suffix}"].append(str(path))
    names = [
        name
        for pattern, group in groups.items()
        for name in (group if len(group) <= _MOST_SIMILAR else [pattern])
    ]
    return some([f"`{relative(name)}`" for name in names], _MOST_NAMES)
