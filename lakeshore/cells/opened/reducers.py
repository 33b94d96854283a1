"""Pickle an object that reads a file as a call that opens the file again, and as its position in it.

An object that only wraps such a file, like a `tarfile.TarFile`, needs no reducer.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import stat
from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature
from lakeshore.cells import rebuild
from lakeshore.cells.opened.sources import Source, located, source_of
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler, Reducer
from lakeshore.cells.pickling.reductions import REPEATABLE_SETTERS, Reduction
from lakeshore.cells.resume.files import text_files

_LAST_STANDARD_STREAM: Final = 2
_COMPRESSED: Final = {"gzip": "myfileobj", "bz2": "_fp", "lzma": "_fp"}
"""For each module of compressed files, the attribute that has the file on the disk."""

CLOSERS: Final = Feature[Callable[[], None]]("pickling")
"""The functions that `close_outdated` calls."""


def close_outdated() -> None:
    """Close the files that earlier jobs have left open, if they would show the next job outdated content."""
    for close in CLOSERS.active():
        close()


def add_reader(target: str, reduce: Reducer) -> None:
    """Add to `REDUCERS` for a class but not for its subclasses, which may have further state."""

    def reduce_exact(obj: object, pickler: Pickler) -> Any:
        is_inherited = reduce_exact in map(REDUCERS.for_class, type(obj).__bases__)
        return None if is_inherited else reduce(obj, pickler)

    REDUCERS.add(target, reduce_exact)


def standard_reducer(kind: type) -> Reducer | None:
    """Return the reducer for one of the standard library's classes of files, or None."""
    return _STANDARD.get((str(kind.__module__), kind.__name__))


def source_for(pickler: Pickler, descriptor: int, name: object = None) -> Source:
    """Identify an open file, and record that the pickle needs it."""
    source = source_of(descriptor, name, shares_files=pickler.table.shares_files)
    pickler.files.add(source.path)
    return source


def source_of_file(pickler: Pickler, file: Any) -> Source | None:
    """Return the source of a binary file, or None unless it only reads a regular file."""
    raw = file.raw if type(file) is io.BufferedReader else file
    if type(raw) is not io.FileIO or raw.closed or raw.writable():
        return None
    descriptor = raw.fileno()
    if descriptor <= _LAST_STANDARD_STREAM or not is_regular(descriptor):
        return None
    return source_for(pickler, descriptor, raw.name)


def is_regular(descriptor: int) -> bool:
    """Return whether a descriptor is that of a regular file."""
    return stat.S_ISREG(os.fstat(descriptor).st_mode)


def seek(obj: Any, position: int) -> None:
    """Move a file to a position, or an image to a frame. Unlike other setters, this also suits a used one."""
    obj.seek(position)


def at(position: int, function: Callable[..., Any], *arguments: Any) -> Reduction:
    """Return the reduction that opens a file with a call, and then moves to a position."""
    return function, arguments, position, None, None, seek


def _reduce_closed(file: Any, _: Pickler) -> Reduction | None:
    if not file.closed:
        return None
    name = None
    with contextlib.suppress(AttributeError, ValueError):  # a compressed file may have none
        name = file.name
    return rebuild.closed_file, (name, getattr(file, "mode", "r"), getattr(file, "encoding", None))


def _reduce_stream(file: Any, pickler: Pickler) -> Reduction | None:
    if file.closed:
        return _reduce_closed(file, pickler)
    is_text = type(file) is io.TextIOWrapper
    binary = file.buffer if is_text else file
    module = type(binary).__module__
    on_disk = getattr(binary, _COMPRESSED[module]) if module in _COMPRESSED else binary
    source = source_of_file(pickler, on_disk)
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
        return at(position, open_with, module, "open", source, options)
    options["mode"] = getattr(file, "mode", options["mode"])
    return at(position, open_plain, source, on_disk.name, options)


def open_with(module: str, function: str, source: Source, options: dict[str, Any]) -> Any:
    """Open a file with a library's function."""
    return getattr(importlib.import_module(module), function)(located(source), **options)


def open_plain(source: Source, name: Any, options: dict[str, Any]) -> Any:
    """Open a file, which keeps the ``name`` under which it was first opened."""
    file = open_with("io", "open", source, options)
    binary = getattr(file, "buffer", file)
    getattr(binary, "raw", binary).name = name
    return file


def _reduce_zip(archive: Any, pickler: Pickler) -> Reduction | None:
    # Its own attributes would include the position of the last read, which does not matter.
    source = source_of_file(pickler, archive.fp)
    if source is None:
        return None
    options = {"metadata_encoding": archive.metadata_encoding}
    return open_with, ("zipfile", "ZipFile", source, options), {"pwd": archive.pwd}


_STANDARD: Final[dict[tuple[str, str], Reducer]] = {
    ("_io", "BufferedRandom"): _reduce_closed,
    ("_io", "BufferedReader"): _reduce_stream,
    ("_io", "BufferedWriter"): _reduce_closed,
    ("_io", "FileIO"): _reduce_stream,
    ("_io", "TextIOWrapper"): _reduce_stream,
    ("bz2", "BZ2File"): _reduce_stream,
    ("gzip", "GzipFile"): _reduce_stream,
    ("lzma", "LZMAFile"): _reduce_stream,
    ("zipfile", "ZipFile"): _reduce_zip,
}
REPEATABLE_SETTERS.append(seek)
