"""`MemoryMaps`: find the files that a cell can change through NumPy's memory maps."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lakeshore.base.text import size
from lakeshore.cells import arrays
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.files.undo_log import COPIED_BYTES
from lakeshore.cells.resume.obstacles import Obstacle


class MemoryMaps:
    """The writable maps in a snapshot. Their writes cannot be observed, so their files are copied at once."""

    def __init__(self, started_ns: int) -> None:
        self._started_ns = started_ns
        self._paths: set[str] = set()
        self._modified_ns: dict[str, int] = {}

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to map the same part of the same file, or None if `obj` is not a writable map."""
        if not arrays.writes_to_file(obj):
            return None
        self._add(obj)
        _, arguments = arrays.reduce_mapped(obj)
        return Rebuild(_map_again, (type(obj), arguments))

    def take(self, inputs: Iterable[Any]) -> list[str]:
        """Return the files of the maps that were pickled, and of those among the notebook's objects."""
        for array in filter(arrays.writes_to_file, inputs):
            self._add(array)
        found = sorted(self._paths)
        self._paths.clear()
        for path in found:
            self._check_size(path)
        return found

    def _add(self, array: Any) -> None:
        whole = arrays.mapping_of(array)
        if whole.filename is None:
            raise Obstacle("a memory map of a file without a name cannot be saved. Give it a path")
        whole.flush()
        self._paths.add(paths.target_of(whole.filename))

    def _check_size(self, path: str) -> None:
        """Refuse a file that is too large to copy, unless the cell only reads it. NumPy's default is 'r+'."""
        version = paths.version_of(path)
        if version is None:
            raise Obstacle(f"{paths.shown([path])} is mapped, but has been deleted. Delete the map first")
        is_changing = version.modified_ns > self._modified_ns.get(path, self._started_ns)
        self._modified_ns[path] = version.modified_ns
        if is_changing and version.size_bytes > COPIED_BYTES:
            raise Obstacle(
                f"the cell writes to a memory map of {paths.shown([path])}, which cannot be saved because it "
                f"is larger than {size(COPIED_BYTES)}. Write a separate file in each iteration"
            )


def _map_again(kind: type, arguments: tuple[Any, ...]) -> Any:
    mapped = arrays.make_mapped(*arguments)
    return mapped if type(mapped) is kind else mapped.view(kind)
