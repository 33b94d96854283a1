"""Continue a reader from ``pandas.read_csv(path, chunksize=...)``, by reading the finished chunks again."""

from __future__ import annotations

import importlib
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import CLASSES, REDUCERS, SUPPORT, Support, Usage
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.iterators.counted import count_items
from lakeshore.cells.resume.journal.aspect import SITES
from lakeshore.cells.resume.loops.base import COLLECTORS, LOOPS
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.integrations.pandas import calls

_READERS: Final = "pandas.io.parsers.readers"


def _reduce_reader(reader: Any) -> Rebuild:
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
    reader = importlib.import_module(_READERS).TextFileReader(path, engine, **options)
    while reader._currow < n_rows:
        reader.get_chunk(min(reader.chunksize or n_rows, n_rows - reader._currow))
    return reader


CLASSES.add(f"{_READERS}:TextFileReader", Usage.MANAGER)
REDUCERS.add(f"{_READERS}:TextFileReader", _reduce_reader)
SITES.add("pandas", calls.patch)
for _name in ("concat", "DataFrame", "Series"):
    COLLECTORS.add("pandas", _name)
LOOPS.add("pandas:Series", calls.METHODS)
LOOPS.add("pandas:DataFrame", calls.METHODS)
CLASSES.add("pandas:option_context", Usage.MANAGER)
SUPPORT.add("pandas", Support(managers=["option_context"]))  # since pandas 3, it is a function
# Since pandas 3, this is how text is stored, including the names of columns.
count_items("pandas.core.arrays.arrow.array", "ArrowExtensionArray", "__iter__")
