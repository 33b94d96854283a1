"""Carry a job's input files over to the later jobs of its process that may use what it read.

The user's modules stay loaded between cells. What an import or a cached function has read is therefore not
read again, although it is an input of every job that uses the module.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path

from lakeshore.analysis.parts import CACHED_FUNCTION
from lakeshore.base.text import some
from lakeshore.functions.project.module_origins import Origin, recorded_origins
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse, has_digest_of, stamp_of


class RememberedReads:
    """The part of one job. Create it just before the cell runs."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._misses = {origin: _cache_misses(origin) for origin in recorded_origins().values()}
        self._recalled: list[Origin] = []

    def recall(self, name: str) -> None:
        """Record the files that a module may have kept from earlier jobs as inputs of this one."""
        origin = recorded_origins().get(name)
        if origin is not None and origin.inputs:
            self._recalled.append(origin)
            self._reads.note_earlier(origin.inputs)

    def remember(self) -> None:
        """Give the job's inputs to each module that it has imported, or whose caches it has filled."""
        inputs = functools.cache(self._reads.inputs)
        inputs_of_imports = functools.cache(self._reads.inputs_of_imports)
        for origin in self._recalled:  # the job may have cleared a cache and read a file again
            origin.inputs = {path: inputs().get(path, use) for path, use in origin.inputs.items()}
        for origin in recorded_origins().values():
            if _cache_misses(origin) != self._misses.get(origin, 0):
                origin.inputs = origin.inputs | inputs()
            elif origin not in self._misses:
                origin.inputs = inputs_of_imports()

    def notes(self) -> Iterator[str]:
        """Warn of caches that are older than a file, since the kernel's `cache_clear` does not reach them."""
        for origin in filter(_cache_misses, self._recalled):
            changed = [Path(path).name for path, use in origin.inputs.items() if _has_changed(path, use)]
            if changed:
                yield (
                    f"the worker's module {origin.name} has cached results from before {some(changed)} "
                    "changed. To compute them again, call `cache_clear()` in this cell"
                )


@accesses.unobserved()
def _has_changed(path: str, use: FileUse) -> bool:
    """Return whether a file has another content, or else another size or time, than when it was read."""
    if use.kind != "maybe" or use.stamp is None or use.stamp.is_folder:
        return False
    now = stamp_of(path)
    if now is not None and now.has_size_and_time_of(use.stamp):
        return False
    return not has_digest_of(path, use.stamp)


def _cache_misses(origin: Origin) -> int:
    functions = (origin.function_at(path) for path in origin.paths())
    return sum(each.cache_info().misses for each in functions if type(each) is CACHED_FUNCTION)
