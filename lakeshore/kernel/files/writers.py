"""Tell which of a host's files are being written. Replacing one would lose whatever is written next."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import socket
import time
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from lakeshore.base import posix
from lakeshore.base.processes import tree
from lakeshore.kernel.options import KernelFolder
from lakeshore.shipping.chunks import time_in
from lakeshore.shipping.kernel_copies import KernelCopies
from lakeshore.shipping.returned import state_of
from lakeshore.tracking import accesses

_COMPANIONS: Final = ("-wal", "-shm", "-journal", ".wal")
"""The endings of the files that form one database together with its main file."""
_MARK: Final = "writing.json"
_RECENT_SECONDS: Final = 30.0
"""For how long a thread or a program is expected to reopen a file that it has written between cells."""


class _Mark(NamedTuple):
    """The state of a kernel when a cell last began or ended. The time is that of the mark's file."""

    is_running: bool
    node: str
    open_files: list[str]


def leave_mark(kernel: Path, *, is_running: bool) -> None:
    """In the kernel with this directory, record that a cell begins or has ended."""
    with accesses.unobserved(), contextlib.suppress(OSError):  # a kernel also works on a full disk
        # A depot on a cluster's login node cannot see these processes.
        processes = [psutil.Process(), *tree.descendants()] if "SLURM_JOB_ID" in os.environ else []
        mark = _Mark(
            is_running, socket.gethostname(), sorted(tree.files_open_in(processes, for_writing=True))
        )
        posix.write_atomically(kernel / _MARK, json.dumps(mark).encode(), suffix=".json.new")


def main_file_of(path: str) -> str:
    """Return the database to which a file belongs, or else the file itself."""
    return min(map(path.removesuffix, _COMPANIONS), key=len)


class Writers:
    """What a kernel and the user's other processes are writing at one moment."""

    def __init__(self, kernel: KernelFolder, copies: KernelCopies) -> None:
        self._copies = copies
        self._elsewhere: list[str] = []
        self._since_ns = float("inf")
        with contextlib.suppress(OSError, ValueError), (kernel.path / _MARK).open() as file:
            mark = _Mark(*json.load(file))
            if kernel.address.exists():  # otherwise the kernel has ended
                marked_ns = os.fstat(file.fileno()).st_mtime_ns
                recent_ns = (time.time() - _RECENT_SECONDS) * 1e9
                self._since_ns = marked_ns if mark.is_running else max(marked_ns + 1, recent_ns)
                self._elsewhere = [] if mark.node == socket.gethostname() else mark.open_files

    @functools.cached_property
    def _open(self) -> set[str]:
        return {*self._elsewhere, *tree.files_open_in(tree.all_processes(), for_writing=True)}

    def has(self, path: str) -> bool:
        """Return whether a file or its database is open for writing, or may be opened again to append."""
        main = main_file_of(path)
        if not os.path.isfile(main):  # noqa: PTH113 - faster
            return False
        is_new = time_in(state_of(main)) >= self._since_ns and not self._copies.is_copy(main)
        return is_new or not self._open.isdisjoint(map(os.path.realpath, {main, path}))
