"""`NotebookFile`: follow an open notebook that is renamed or moved. No front end tells its kernel."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

import psutil

from lakeshore.base.processes import tree
from lakeshore.kernel.client.records import KernelRecord

_REFERENCE: Final = getattr(os, "O_PATH", os.O_RDONLY)
"""Some network file systems refuse to rename a file that is open for reading."""
_TRASH: Final = re.compile(r"/(\.Trash[^/]*|Trash/files)/")


class NotebookFile:
    """Holds a descriptor of a kernel's notebook, whose present path the operating system knows."""

    def __init__(self, record: KernelRecord) -> None:
        self._record = record
        self._descriptor: int | None = None

    def follow(self) -> None:
        """Bring the path and the inode in the record up to date."""
        record = self._record
        if record.notebook is None or self._is_at(record.notebook):
            return
        # A file that has not moved may have been replaced, as by git, or saved for the first time.
        with contextlib.suppress(OSError), tree.UNLESS_UNREADABLE:
            path = self._new_path(Path(record.notebook).suffix) or record.notebook
            descriptor = os.open(path, _REFERENCE)
            self.close()
            self._descriptor = descriptor
            record.notebook = path
            record.inode = os.fstat(descriptor).st_ino
            record.save()

    def _is_at(self, path: str) -> bool:
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                return os.path.samestat(os.fstat(self._descriptor), Path(path).stat())
        return False

    def _new_path(self, suffix: str) -> str | None:
        """Return where the file is now, unless it was deleted or has become an editor's backup."""
        files = () if self._descriptor is None else psutil.Process().open_files()
        path = next((each.path for each in files if each.fd == self._descriptor), "")
        return path if path.endswith(suffix) and not _TRASH.search(path) else None

    def close(self) -> None:
        """Let go of the file."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
