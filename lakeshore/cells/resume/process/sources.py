"""Let a resumed cell run the user's modules as they were, although their files have been edited since.

A job on another machine is sent with its modules. One beside the kernel imports them from their files.
"""

from __future__ import annotations

import contextlib
import linecache
import sys
from collections.abc import Iterator
from typing import Any

from lakeshore.analysis.modules import is_own_source, loaded_own_modules
from lakeshore.functions.project.module_origins import recorded_origins
from lakeshore.shipping.job_imports import show_edited
from lakeshore.shipping.manifest import modules_in
from lakeshore.shipping.module_sources import sources_of
from lakeshore.tracking import accesses

Sources = dict[str, list[Any]]
"""The fields of a `SentModule`, by the name of the module."""


class SourceReader:
    """Reads each of the user's modules soon after its import, which is before the user can edit it.

    Attributes
    ----------
    sources : Sources
        What has been read, including in earlier attempts. It is replaced rather than modified.
    """

    def __init__(self, earlier: Sources) -> None:
        self.sources = earlier
        self._n_modules = 0

    @accesses.unobserved()
    def read_new(self) -> None:
        """Read the modules that have been imported since the last call. Any thread may call this."""
        n_modules = len(sys.modules)
        if n_modules == self._n_modules:
            return
        with contextlib.suppress(KeyError):  # an import has just failed, and the next call tries again
            names = [name for name in loaded_own_modules() if name not in self.sources]
            recorded = _recorded_sources(names)
            self.sources = (
                sources_of(name for name in names if name not in recorded) | recorded | self.sources
            )
            self._n_modules = n_modules


def _recorded_sources(names: list[str]) -> Sources:
    """Return the sources that are in memory. Reading a file would make it look like an input."""
    sources: Sources = {}
    for name in names:
        origin = recorded_origins().get(name)
        if origin is not None and origin.source and is_own_source(sys.modules[name]):
            sources[name] = [origin.file, origin.source]
    return sources


@contextlib.contextmanager
def edited_among(sources: Sources) -> Iterator[Sources]:
    """Yield the modules whose files now differ. In the block, tracebacks show their old text."""
    edited = show_edited(modules_in(sources), is_final=True)
    try:
        yield {name: sources[name] for name in edited}
    finally:
        for file in edited.values():
            linecache.cache.pop(file, None)
