"""Carry a job's input files over to the later jobs of its process that may use what it read.

The user's modules stay loaded between cells. What an import or a cached function has read is therefore not
read again, although it is an input of every job that uses the module.
"""

from __future__ import annotations

import functools

from lakeshore.cells.module_origins import Origin, recorded_origins
from lakeshore.cells.resume.process.user_code import CACHED_FUNCTION
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse


class RememberedReads:
    """The part of one job. Create it just before the cell runs."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._misses = {origin: _cache_misses(origin) for origin in recorded_origins().values()}

    def recall(self, name: str) -> None:
        """Record the files that a module may have kept from earlier jobs as inputs of this one."""
        origin = recorded_origins().get(name)
        if origin is not None:
            self._reads.note_earlier(origin.inputs)

    def remember(self) -> None:
        """Give the job's inputs to each module that it has imported, or whose caches it has filled."""
        for origin in recorded_origins().values():
            # The older entries come last, since a cache may still have that version of a file.
            if _cache_misses(origin) != self._misses.get(origin, 0):
                origin.inputs = self._reads.inputs() | origin.inputs
            elif origin not in self._misses:
                origin.inputs = self._of_imports

    @functools.cached_property
    def _of_imports(self) -> dict[str, FileUse]:
        return self._reads.inputs_of_imports()


def _cache_misses(origin: Origin) -> int:
    functions = (origin.function_at(path) for path in origin.paths())
    return sum(each.cache_info().misses for each in functions if type(each) is CACHED_FUNCTION)
