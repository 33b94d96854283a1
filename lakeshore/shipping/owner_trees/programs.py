"""Learn how the Python programs of a job have used its files, so that the rows they append are merged."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Final, cast

from lakeshore.shipping.own_folders.appends import RESULTS, Use
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.children import Children, accesses_in, reports_path

_USES: Final = ("append", "write", "remove", "look")


@contextlib.contextmanager
def noting_uses(tree: OwnerTree, written: set[str]) -> Iterator[None]:
    """Record the uses in the block, and add to the `written` paths. A cell's observer does this itself."""
    pid = os.getpid()
    with unobserved():
        children = Children()
    try:
        yield
    finally:
        if os.getpid() == pid:
            with unobserved(), contextlib.closing(children), contextlib.suppress(OSError):  # a full disk
                for kind, path in children.reports():
                    _note(kind, path, tree)
                    if kind in ("append", "write"):
                        written.add(path)


@contextlib.contextmanager
def sharing_reports(tree: OwnerTree) -> Iterator[None]:
    """Let other processes call `note_uses_so_far` during the block, and after a kill within it."""
    pid = os.getpid()
    link = tree.job.path / f"reports-{pid}"
    with unobserved(), contextlib.suppress(OSError):  # a full disk
        link.symlink_to(reports_path())
    try:
        yield
    finally:
        if os.getpid() == pid:
            with unobserved(), contextlib.suppress(OSError):
                link.unlink()


def note_uses_so_far(tree: OwnerTree) -> None:
    """Record what the programs of another process's job have reported."""
    for link in tree.job.path.glob("reports-*"):
        with contextlib.suppress(OSError):  # the reports of a killed job are deleted in time
            *fields, _unfinished = map(os.fsdecode, link.read_bytes().split(b"\0"))
            for flags, subject in zip(fields[::2], fields[1::2], strict=False):
                for kind, path in accesses_in(flags, subject):
                    _note(kind, path, tree)


def _note(kind: str, path: str, tree: OwnerTree) -> None:
    name = tree.name_of(path)
    if name is not None and (kind in _USES or (kind == "read" and name.endswith(RESULTS))):
        tree.appends.note(cast(Use, kind), name)
