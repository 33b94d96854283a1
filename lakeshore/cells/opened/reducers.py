"""Pickle an object that reads a file as a call that opens the file again, and as its position in it.

An object that only wraps such a file, like a `tarfile.TarFile`, needs no reducer.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.cells import rebuild
from lakeshore.cells.opened import hdf5, searches
from lakeshore.cells.opened.sources import Source, located, source_of
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.files import text_files
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.integrations import libraries

_LAST_STANDARD_STREAM: Final = 2
_COMPRESSED: Final = {"gzip": "myfileobj", "bz2": "_fp", "lzma": "_fp"}
"""For each module of compressed files, the attribute that has the file on the disk."""


class _Sender(NamedTuple):
    """What the reducers need of a pickler. See `Table.shares_files` and `VariablePickler.files`."""

    shares_files: bool
    files: set[str]

    def source(self, descriptor: int, name: object = None) -> Source:
        source = source_of(descriptor, name, shares_files=self.shares_files)
        self.files.add(source.path)
        return source

    def source_of_file(self, file: Any) -> Source | None:
        """Return the source of a binary file, or None unless it only reads a regular file."""
        raw = file.raw if type(file) is io.BufferedReader else file
        if type(raw) is not io.FileIO or raw.closed or raw.writable():
            return None
        descriptor = raw.fileno()
        if descriptor <= _LAST_STANDARD_STREAM or not searches.is_regular(descriptor):
            return None
        return self.source(descriptor, raw.name)


def reduce(obj: Any, files: set[str], *, shares_files: bool) -> Reduction | None:
    """Return the reduction of an object that reads a file, or None. Add the file's path to `files`."""
    kind = type(obj)
    reducer = _BY_CLASS.get((str(kind.__module__).partition(".")[0], kind.__name__))
    if reducer is None and libraries.is_instance(obj, "PIL.ImageFile", "ImageFile"):
        reducer = _reduce_image
    if reducer is None:
        return None
    return reducer(obj, _Sender(shares_files, files))


def seek(obj: Any, position: int) -> None:
    """Move a file to a position, or an image to a frame. Unlike other setters, this also suits a used one."""
    obj.seek(position)


def _at(position: int, function: Callable[..., Any], *arguments: Any) -> Reduction:
    return function, arguments, position, None, None, seek


def _reduce_closed(file: Any, _: _Sender) -> Reduction | None:
    if not file.closed:
        return None
    name = None
    with contextlib.suppress(AttributeError, ValueError):  # a compressed file may have none
        name = file.name
    return rebuild.closed_file, (name, getattr(file, "mode", "r"), getattr(file, "encoding", None))


def _reduce_stream(file: Any, sender: _Sender) -> Reduction | None:
    if file.closed:
        return _reduce_closed(file, sender)
    is_text = type(file) is io.TextIOWrapper
    binary = file.buffer if is_text else file
    module = type(binary).__module__
    on_disk = getattr(binary, _COMPRESSED[module]) if module in _COMPRESSED else binary
    source = sender.source_of_file(on_disk)
    if source is None:
        return None
    options: dict[str, Any] = {"mode": "rb"}
    if is_text:
        newline = text_files.newline_of(file)
        options = {"mode": "rt", "encoding": file.encoding, "errors": file.errors, "newline": newline}
    elif type(file) is io.FileIO:
        options["buffering"] = 0
    position = text_files.position_of(file) if is_text else file.tell()
    if module in _COMPRESSED:
        return _at(position, open_with, module, "open", source, options)
    options["mode"] = getattr(file, "mode", options["mode"])
    return _at(position, open_plain, source, on_disk.name, options)


def open_with(module: str, function: str, source: Source, options: dict[str, Any]) -> Any:
    """Open a file with a library's function."""
    return getattr(importlib.import_module(module), function)(located(source), **options)


def open_plain(source: Source, name: Any, options: dict[str, Any]) -> Any:
    """Open a file, which keeps the ``name`` under which it was first opened."""
    file = open_with("io", "open", source, options)
    binary = getattr(file, "buffer", file)
    getattr(binary, "raw", binary).name = name
    return file


def _reduce_zip(archive: Any, sender: _Sender) -> Reduction | None:
    # Its own attributes would include the position of the last read, which does not matter.
    source = sender.source_of_file(archive.fp)
    if source is None:
        return None
    options = {"metadata_encoding": archive.metadata_encoding}
    return open_with, ("zipfile", "ZipFile", source, options), {"pwd": archive.pwd}


def _reduce_npz(archive: Any, sender: _Sender) -> Reduction | None:
    source = sender.source_of_file(getattr(archive.zip, "fp", None))
    if source is None:
        return None
    options = {"allow_pickle": archive.allow_pickle, **(archive.pickle_kwargs or {})}
    return open_with, ("numpy", "load", source, options)


def _reduce_hdf5(obj: Any, sender: _Sender) -> Reduction | None:
    kind = type(obj).__name__
    if not obj.id.valid:
        return hdf5.closed, (kind,)
    descriptor = hdf5.descriptor_of(obj)
    if descriptor is None:
        raise Obstacle("it has an HDF5 file open, and only one that was opened with mode 'r' can be sent")
    source = sender.source(descriptor, obj.file.filename)
    return hdf5.reopen, (source, None if kind == "File" else obj.name)


def _reduce_image(image: Any, sender: _Sender) -> Reduction | None:
    """Reduce an image that has several frames, since its own pickle has only the present one."""
    file = vars(image).get("_fp")
    if type(file) is not io.BufferedReader or file.closed or not getattr(image, "is_animated", False):
        return None
    try:
        source = sender.source_of_file(file)
    except Obstacle:
        return None
    if source is None or _is_edited(image, file):
        return None
    return _at(image.tell(), open_with, "PIL.Image", "open", source, {})


def _is_edited(image: Any, file: io.BufferedReader) -> bool:
    position = file.tell()
    original = sys.modules["PIL.Image"].open(file)
    original.seek(image.tell())
    pixels = original.tobytes()
    file.seek(position)
    return bool(image.tobytes() != pixels)


def _reduce_arrow_file(file: Any, sender: _Sender) -> Reduction | None:
    if file.closed or file.writable():
        return None
    function = "OSFile" if type(file).__name__ == "OSFile" else "memory_map"
    return _at(file.tell(), open_with, "pyarrow", function, sender.source(file.fileno()), {})


def _note_arrow_dataset(dataset: Any, sender: _Sender) -> None:
    """Record the files of a dataset, whose own pickle has their paths."""
    if type(dataset.filesystem).__name__ == "LocalFileSystem":
        sender.files.update(dataset.files)


def _reduce_parquet(file: Any, sender: _Sender) -> Reduction | None:
    if file.closed:
        return None
    arrow = sys.modules["pyarrow"]
    categorical = [field.name for field in file.schema_arrow if arrow.types.is_dictionary(field.type)]
    source = sender.source(searches.descriptor_of_parquet(file))
    return open_with, ("pyarrow.parquet", "ParquetFile", source, {"read_dictionary": categorical or None})


def _reduce_safetensors(reader: Any, sender: _Sender) -> Reduction | None:
    path = searches.path_of_safetensors(reader)
    # It keeps its arguments to itself, so they are read from its smallest tensor.
    smallest = min(reader.keys(), key=lambda name: math.prod(reader.get_slice(name).get_shape()))
    tensor = reader.get_tensor(smallest)
    framework = type(tensor).__module__
    if framework not in ("numpy", "torch") or str(getattr(tensor, "device", "cpu")) != "cpu":
        return None
    with Path(path).open("rb") as file:
        source = sender.source(file.fileno(), path)
    return open_with, ("safetensors", "safe_open", source, {"framework": framework})


_BY_CLASS: Final[dict[tuple[str, str], Callable[[Any, _Sender], Reduction | None]]] = {
    ("_io", "BufferedRandom"): _reduce_closed,
    ("_io", "BufferedReader"): _reduce_stream,
    ("_io", "BufferedWriter"): _reduce_closed,
    ("_io", "FileIO"): _reduce_stream,
    ("_io", "TextIOWrapper"): _reduce_stream,
    ("builtins", "safe_open"): _reduce_safetensors,
    ("bz2", "BZ2File"): _reduce_stream,
    ("gzip", "GzipFile"): _reduce_stream,
    ("h5py", "Dataset"): _reduce_hdf5,
    ("h5py", "File"): _reduce_hdf5,
    ("h5py", "Group"): _reduce_hdf5,
    ("lzma", "LZMAFile"): _reduce_stream,
    ("numpy", "NpzFile"): _reduce_npz,
    ("pyarrow", "FileSystemDataset"): _note_arrow_dataset,
    ("pyarrow", "MemoryMappedFile"): _reduce_arrow_file,
    ("pyarrow", "OSFile"): _reduce_arrow_file,
    ("pyarrow", "ParquetFile"): _reduce_parquet,
    ("zipfile", "ZipFile"): _reduce_zip,
}
"""The reducers by package and class. A subclass may have further state, so it is not included."""
