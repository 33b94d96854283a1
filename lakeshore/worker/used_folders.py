"""The directories from which this account has run cells as jobs, so that a moved project can be recognized.

The records are in LAKESHORE_HOME, because a file in the project would be copied with it.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lakeshore import settings
from lakeshore.base.file_version import modified_at
from lakeshore.base.same_files import UNUSABLE_HOME
from lakeshore.planes.place import environment_id, short_id


class UsedFolder(NamedTuple):
    """A kernel's working directory. The id of its `environment` changes too if a ``.venv`` moves with it."""

    path: str
    environment: str
    inode: int

    def is_here(self) -> bool:
        """Return whether this seems to be the working directory. A device's number may change at a reboot."""
        if _inode_of(".") != self.inode:
            return False
        return _inode_of(self.path) != self.inode or Path().samefile(self.path)  # else it is on another disk

    def is_replaced(self) -> bool:
        """Return whether another directory has the path, and a kernel has used this one under a new name."""
        if _inode_of(self.path) in (self.inode, None):
            return False
        return any(each.inode == self.inode == _inode_of(each.path) for each in recorded())


def is_gone(path: str) -> bool:
    """Return whether nothing is at a path. A lack of permission does not show that."""
    try:
        Path(path).stat()
    except OSError as error:
        return isinstance(error, (FileNotFoundError, NotADirectoryError))
    return False


def account_id() -> str:
    """Return an id of this process's account on its machine."""
    return short_id(os.path.expanduser("~"))  # noqa: PTH111 - it raises no error


def _inode_of(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return Path(path).stat().st_ino
    return None


def record(path: str) -> None:
    """Record a kernel's directory, if that is possible."""
    with contextlib.suppress(*UNUSABLE_HOME):
        used = UsedFolder(path, environment_id(), Path(path).stat().st_ino)
        file = _records() / f"{short_id(path)}-{used.environment}"
        for folder in file.parent.parent, file.parent:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.write_text(json.dumps(used), "ascii")


def recorded(path: str | None = None) -> Iterator[UsedFolder]:
    """Yield the records of one path or of all, starting with the most recent."""
    files = []
    with contextlib.suppress(*UNUSABLE_HOME):
        files = list(_records().glob("*" if path is None else f"{short_id(path)}-*"))
    for file in sorted(files, key=lambda file: -modified_at(file, 0.0)):
        try:
            used = UsedFolder(*json.loads(file.read_bytes()))
        except (OSError, ValueError, TypeError):  # another kernel is writing it
            continue
        yield used


def _records() -> Path:
    return settings.read().home / "used-folders"
