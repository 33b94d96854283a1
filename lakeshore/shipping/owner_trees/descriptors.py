"""Lead the files that a process keeps open between jobs, such as a module's log, into the next job's tree."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base import copying, posix
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.tracking.accesses import WRITING, unobserved
from lakeshore.tracking.stamps import identity_of, open_files

_FLAGS: Final = os.O_ACCMODE | os.O_APPEND


class _Open(NamedTuple):
    name: str
    identity: tuple[int, int] | None


_left_open: dict[int, _Open] = {}
"""The files of the last job's tree that are still open for writing, by their descriptors."""


@contextlib.contextmanager
def carried_over(tree: OwnerTree, written: set[str]) -> Iterator[None]:
    """Reopen the files of the last job. After the block, note which of the `written` paths are still open."""
    with unobserved():
        paths = {_enter(descriptor, file, tree) for descriptor, file in _left_open.items()}
    _left_open.clear()
    try:
        yield
    finally:
        with unobserved():
            paths.update(written.copy())
            descriptors = open_files() if paths else {}
            for path in filter(None, paths):
                name = tree.name_of(path)
                identity = identity_of(path)
                if name is not None and identity in descriptors and os.path.realpath(path) == path:
                    _left_open[descriptors[identity]] = _Open(name, identity)


def park(projects: Path) -> None:
    """Let what is written until the next job, such as a buffer at the process's exit, reach the projects."""
    for descriptor, file in _left_open.items():
        with contextlib.suppress(OSError):  # it has been closed, or the file has been removed
            if flags := _flags_of(descriptor, file):
                _reopen(descriptor, projects / file.name, flags)
                _left_open[descriptor] = file._replace(identity=identity_of(f"{projects}/{file.name}"))


def _enter(descriptor: int, file: _Open, tree: OwnerTree) -> str | None:
    """Make a descriptor refer to a tree's version of its file. Return that path, or None if it is closed."""
    path = tree.job.own / file.name
    with contextlib.suppress(OSError):  # as above
        if flags := _flags_of(descriptor, file):
            if tree.is_linked(file.name):
                copying.detach(path)
            if flags & os.O_APPEND:
                tree.appends.note("append", file.name)
            _reopen(descriptor, path, flags)
            return str(path)
    return None


def _flags_of(descriptor: int, file: _Open) -> int:
    """Return the flags of a descriptor, or 0 unless it still writes to the file."""
    found = os.fstat(descriptor)
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & _FLAGS
    return flags if (found.st_dev, found.st_ino) == file.identity and flags & WRITING else 0


def _reopen(descriptor: int, path: Path, flags: int) -> None:
    with posix.opened(path, flags) as new:
        os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(new, descriptor, inheritable=os.get_inheritable(descriptor))
