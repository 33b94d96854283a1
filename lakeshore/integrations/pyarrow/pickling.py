"""Pickle the objects of PyArrow that read files."""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from typing import Any

from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.opened.sources import version_of
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle

_parquet_descriptors: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


def _reduce_file(file: Any, pickler: Pickler) -> Reduction | None:
    if file.closed or file.writable():
        return None
    function = "OSFile" if type(file).__name__ == "OSFile" else "memory_map"
    source = opened.source_for(pickler, file.fileno())
    return opened.at(file.tell(), opened.open_with, "pyarrow", function, source, {})


def _note_dataset(dataset: Any, pickler: Pickler) -> None:
    """Record the files of a dataset, whose own pickle has their paths."""
    if type(dataset.filesystem).__name__ == "LocalFileSystem":
        pickler.files.update(dataset.files)


def _reduce_parquet(file: Any, pickler: Pickler) -> Reduction | None:
    if file.closed:
        return None
    arrow = sys.modules["pyarrow"]
    categorical = [field.name for field in file.schema_arrow if arrow.types.is_dictionary(field.type)]
    source = opened.source_for(pickler, _descriptor_of_parquet(file))
    options = {"read_dictionary": categorical or None}
    return opened.open_with, ("pyarrow.parquet", "ParquetFile", source, options)


def _descriptor_of_parquet(file: Any) -> int:
    """Return a descriptor of the only open file that has the footer of a `ParquetFile`."""
    if file in _parquet_descriptors:
        return _parquet_descriptors[file]
    parquet = sys.modules["pyarrow.parquet"]
    matches = {}
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 - the names are numbers
        with contextlib.suppress(OSError, ValueError):  # it is closed, or is no Parquet file
            is_parquet = opened.is_regular(descriptor) and os.pread(descriptor, 4, 0) == b"PAR1"
            if is_parquet and parquet.read_metadata(f"/dev/fd/{descriptor}").equals(file.metadata):
                matches[version_of(descriptor)] = descriptor
    if len(matches) != 1:
        raise Obstacle("it has a Parquet file open whose path is unknown")
    (descriptor,) = matches.values()
    own = os.dup(descriptor)  # the original may belong to another reader of the same file
    weakref.finalize(file, os.close, own)
    _parquet_descriptors[file] = own
    return own


opened.add_reader("pyarrow:FileSystemDataset", _note_dataset)
opened.add_reader("pyarrow:MemoryMappedFile", _reduce_file)
opened.add_reader("pyarrow:OSFile", _reduce_file)
opened.add_reader("pyarrow:ParquetFile", _reduce_parquet)
