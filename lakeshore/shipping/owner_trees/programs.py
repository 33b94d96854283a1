"""Learn how the Python programs of a call have used its files, so that the rows they append are merged."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Final, cast

from lakeshore.shipping.own_folders.appends import RESULTS, Use
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.children import Children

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


def _note(kind: str, path: str, tree: OwnerTree) -> None:
    name = tree.name_of(path)
    if name is not None and (kind in _USES or (kind == "read" and name.endswith(RESULTS))):
        tree.appends.note(cast(Use, kind), name)
