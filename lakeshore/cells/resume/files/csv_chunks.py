"""Continue a reader from ``pandas.read_csv(path, chunksize=...)``, by reading the finished chunks again."""

from __future__ import annotations

import importlib
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle

READER: Final = ("pandas.io.parsers.readers", "TextFileReader")


def reduce(reader: Any) -> Rebuild:
    """Reduce a reader of a local file. Its parser is compiled, and cannot be pickled."""
    handles = reader.handles
    handle = getattr(handles, "handle", None)
    path = getattr(handle, "name", None)
    # A function among the options may have side effects, which must not happen twice.
    options = reader.orig_options
    has_callbacks = options.get("converters") or callable(options.get("skiprows"))
    if getattr(handle, "closed", False):
        return Rebuild(iter, ((),))
    if type(path) is not str or not handles.created_handles or has_callbacks:
        raise Obstacle(
            "this reader of `read_csv` cannot be saved. Pass the path of a local file, without functions as "
            "options"
        )
    path = paths.target_of(path)
    return Rebuild(_reopen, (path, paths.version_of(path), reader.engine, options, reader._currow))


def _reopen(path: str, version: paths.Version, engine: str, options: dict[str, Any], n_rows: int) -> Any:
    if paths.version_of(path) != version:
        raise CannotResume(f"it was reading {paths.shown([path])}, which has changed since")
    module, name = READER
    reader = getattr(importlib.import_module(module), name)(path, engine, **options)
    while reader._currow < n_rows:
        reader.get_chunk(min(reader.chunksize or n_rows, n_rows - reader._currow))
    return reader
