"""`OpenFiles`: rebuild open files, and the objects that read or write through them."""

from __future__ import annotations

import importlib
import io
import os
import stat
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.file_version import FileVersion
from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import Aspect, Rebuild, Session
from lakeshore.cells.resume.files import csv_files, paths, temporary, text_files
from lakeshore.cells.resume.files.writers import descriptor_of
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle

_STREAMS: Final = ("stdin", "stdout", "stderr")
_FIX: Final = "Open it within the loop, and close it after each use"

_job_streams: dict[str, Any] = {}
"""The standard streams when the running cell started. It may have redirected them since."""


class OpenFiles(Aspect):
    """Each layer of a file is rebuilt separately, so that ``f.buffer`` stays the buffer of ``f``."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        _job_streams.update({name: getattr(sys, name) for name in _STREAMS})

    def reduce(self, obj: Any) -> Rebuild | None:
        """Return how to open a file again, or how to rebuild an object that has one."""
        for name, stream in _job_streams.items():
            if obj is stream:
                return Rebuild(_job_stream, (name,))
        kind = type(obj)
        reduce = _BY_TYPE.get(kind)
        if reduce is not None:
            return None if obj.closed else reduce(obj)
        if libraries.is_instance(obj, "gzip", "GzipFile"):
            return _reduce_gzip(obj)
        return csv_files.reduce(obj) or temporary.reduce(obj)


def _job_stream(name: str) -> Any:
    return _job_streams[name]


class _Raw(NamedTuple):
    """An `io.FileIO`. `name` is its attribute, which may be a relative path or a descriptor."""

    path: str
    name: Any
    mode: str
    position: int
    size_bytes: int
    modified_ns: int


def _reduce_raw(file: io.FileIO) -> Rebuild:
    descriptor = descriptor_of(file)
    found = os.fstat(descriptor)
    if stat.S_ISCHR(found.st_mode) and os.path.samestat(found, Path(os.devnull).stat()):
        return Rebuild(io.FileIO, (os.devnull, file.mode))
    _check_regular(file)
    path = paths.path_of(descriptor)
    if paths.version_of(path) is None:
        raise Obstacle(
            "an open file that has no name on the disk cannot be saved. Use `tempfile.NamedTemporaryFile` "
            "instead of `TemporaryFile`, and close a file before you delete it"
        )
    return Rebuild(
        _open_raw, (_Raw(path, file.name, file.mode, file.tell(), *FileVersion.of(found).portable),)
    )


def _check_regular(file: Any) -> None:
    if not file.seekable():
        raise Obstacle(f"a pipe, a socket or a terminal cannot be saved. {_FIX}")


def _open_raw(saved: _Raw) -> io.FileIO:
    now = paths.version_of(saved.path)
    name = paths.shown([saved.path])
    if now is None or now.size_bytes < saved.size_bytes:
        raise CannotResume(f"it had {name} open, which is now missing or shorter")
    if saved.mode == "rb" and now != paths.Version(saved.size_bytes, saved.modified_ns):
        raise CannotResume(f"it was reading {name}, which has changed since")
    # By its name, a file in mode "w" would count as replaced, even with an opener that does not truncate it.
    flags = os.O_RDWR if "+" in saved.mode else os.O_RDONLY if "r" in saved.mode else os.O_WRONLY
    file = io.FileIO(os.open(saved.path, flags | (os.O_APPEND if "a" in saved.mode else 0)), saved.mode)
    file.name = saved.name
    if not file.readable() and ("a" in saved.mode or saved.position == saved.size_bytes):
        file.seek(0, os.SEEK_END)  # what a lost cell has written since must not be overwritten
    else:
        file.seek(saved.position)
    return file


def _reduce_buffered(file: Any) -> Rebuild:
    _check_regular(file)
    if file.writable():
        file.flush()
    return Rebuild(_open_buffered, (type(file), file.raw, file.tell()))


def _open_buffered(kind: Callable[[Any], Any], raw: Any, position: int) -> Any:
    file = kind(raw)
    if file.readable():  # a writer was flushed, so it has the position of its raw file
        file.seek(position)
    return file


class _Text(NamedTuple):
    """An `io.TextIOWrapper` without its buffer. `attributes` has the ``mode`` that `open` sets."""

    encoding: str
    errors: str | None
    newline: str | None
    line_buffering: bool
    write_through: bool
    position: int
    attributes: dict[str, Any]


def _reduce_text(file: io.TextIOWrapper) -> Rebuild:
    for name in _STREAMS:
        if file is getattr(sys, f"__{name}__"):
            return Rebuild(getattr, (sys, f"__{name}__"))
    if libraries.is_instance(file.buffer, "gzip", "GzipFile"):
        _reduce_gzip(file.buffer)  # raise its obstacle now, since a flush would change the compressed bytes
    elif file.writable() and type(file.buffer) not in (*_BY_TYPE, io.BytesIO):
        raise Obstacle(f"a file that writes to a {type(file.buffer).__name__} cannot be saved. {_FIX}")
    _check_regular(file)
    position = text_files.position_of(file)  # this also flushes it
    saved = _Text(
        encoding=file.encoding,
        errors=file.errors,
        newline=text_files.newline_of(file),
        line_buffering=bool(file.line_buffering),
        write_through=bool(file.write_through),
        position=position,
        attributes=dict(vars(file)),
    )
    return Rebuild(_open_text, (file.buffer, saved))


def _open_text(buffer: Any, saved: _Text) -> io.TextIOWrapper:
    file = io.TextIOWrapper(
        buffer,
        saved.encoding,
        saved.errors,
        saved.newline,
        line_buffering=saved.line_buffering,
        write_through=saved.write_through,
    )
    vars(file).update(saved.attributes)
    if file.readable():
        file.seek(saved.position)
    return file


def _reduce_gzip(file: Any) -> Rebuild:
    if file.closed:
        return Rebuild(_closed_gzip, (file.name,))
    if file.writable():
        raise Obstacle(
            "a gzip file that is open for writing cannot be saved. Open it with mode 'a' within the loop, "
            "and close it after each use"
        )
    source = file._buffer.raw._fp.file
    return Rebuild(_open_gzip, (source, file.name, file.myfileobj is not None, file.tell()))


def _open_gzip(source: Any, name: str, owns_source: bool, position: int) -> Any:
    source.seek(0)
    file = importlib.import_module("gzip").GzipFile(name, "rb", fileobj=source)
    if owns_source:
        file.myfileobj = source
    file.seek(position)
    return file


def _closed_gzip(name: str) -> Any:
    file = importlib.import_module("gzip").GzipFile(name, "rb", fileobj=io.BytesIO())
    file.close()
    return file


_BY_TYPE: Final[dict[type, Callable[[Any], Rebuild]]] = {
    io.FileIO: _reduce_raw,
    io.BufferedReader: _reduce_buffered,
    io.BufferedWriter: _reduce_buffered,
    io.BufferedRandom: _reduce_buffered,
    io.TextIOWrapper: _reduce_text,
}
