"""Lead the files that a process keeps open between jobs, such as a module's log, into the next job's tree."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base import copying
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.tracking.accesses import WRITING, unobserved
from lakeshore.tracking.stamps import identity_of, open_files

_FLAGS: Final = os.O_ACCMODE | os.O_APPEND


class _Open(NamedTuple):
    name: str
    identity: tuple[int, int]


_left_open: dict[int, _Open] = {}
"""The files of the last job's tree that are still open for writing, by their descriptors."""


@contextlib.contextmanager
def carried_over(tree: OwnerTree, written: set[str]) -> Iterator[None]:
    """Reopen the files of the last job. After the block, note which of the `written` paths are still open."""
    with unobserved():
        paths = {_reopen(descriptor, file, tree) for descriptor, file in _left_open.items()}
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


def _reopen(descriptor: int, file: _Open, tree: OwnerTree) -> str | None:
    """Make a descriptor refer to a tree's version of its file. Return that path, or None if it is closed."""
    path = tree.job.own / file.name
    with contextlib.suppress(OSError):  # it has been closed, or the file has been removed
        found = os.fstat(descriptor)
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & _FLAGS
        if (found.st_dev, found.st_ino) != file.identity or not flags & WRITING:
            return None
        if tree.is_linked(file.name):
            copying.detach(Path(path))
        if flags & os.O_APPEND:
            tree.appends.note("append", file.name)
        new = os.open(path, flags)
        os.lseek(new, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(new, descriptor, inheritable=os.get_inheritable(descriptor))
        os.close(new)
        return str(path)
    return None
