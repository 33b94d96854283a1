"""Copy content into this machine's cache while it is uploaded.

Workers on this machine then need no download, and a later version of an array can be compared with it.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping
from functools import partial

from lakeshore.errors import DispatchError
from lakeshore.planes.content import cache
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder
from lakeshore.wire.large import Source


class _Abandoned(Exception):
    """The upload has failed or was interrupted."""


@contextlib.contextmanager
def copying(folder: ContentFolder, sources: Mapping[str, Source]) -> Iterator[None]:
    """Copy content into a cache during the block. Content that cannot be copied is left out."""
    is_abandoned = threading.Event()

    def check(done: int) -> None:
        if is_abandoned.is_set():
            raise _Abandoned

    def copy() -> None:
        with contextlib.suppress(OSError, MemoryError, DispatchError, _Abandoned):
            for name, source in sources.items():
                if not folder.has(name) and _fits(folder, source.size):
                    folder.fill(name, partial(source.pieces, most=PIECE_BYTES), check)

    thread = threading.Thread(target=copy, name="lakeshore-cache", daemon=True)
    with contextlib.suppress(RuntimeError):  # the process is exiting, or may start no more threads
        thread.start()
    try:
        yield
        if thread.is_alive():
            thread.join()  # the caller may change the data next
    finally:
        is_abandoned.set()


def _fits(folder: ContentFolder, n_bytes: int) -> bool:
    """Return whether a content is worth its space, which nothing on this machine may ever need."""
    folder.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return n_bytes <= cache.capacity(folder.path.parent, folder.cache_bytes or 0, 0)
