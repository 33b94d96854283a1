"""Identify the file behind a descriptor, and find the same file in the other process."""

from __future__ import annotations

import functools
import os
import pickle
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.file_version import FileVersion
from lakeshore.cells.resume.files.paths import path_of, shown
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.context import run
from lakeshore.tracking.stamps import stamp_of

_HASHED_BYTES: Final = 256 * 1024 * 1024
"""A larger file is identified by its size and time."""


class Source(NamedTuple):
    """A file as both processes know it.

    Attributes
    ----------
    path : str
        For another machine, it is relative if the file is within the notebook's directory.
    content : bytes or int
        The digest of the file, or the time of its last change if it is large.
    """

    path: str
    size_bytes: int
    content: bytes | int


_opened: dict[FileVersion, Source] = {}
"""The files that pickles have opened in this process."""


def version_of(file: int | str) -> FileVersion:
    """Return the present version of a file, given its descriptor or its path."""
    found = os.stat(file)  # noqa: PTH116 - it may be a descriptor
    return FileVersion.of(found).ignoring_status()  # an open file may be renamed or removed


def is_in_job() -> bool:
    """Return whether this is a job's side of the exchange."""
    return run.invocation_id is not None


def source_of(descriptor: int, name: object, *, shares_files: bool) -> Source:
    """Identify a file that was opened as `name`. Raise `Obstacle` if the other process cannot open it."""
    version = version_of(descriptor)
    if is_in_job() and not shares_files:
        # A host removes the copy that it got after each job, so the path says nothing here.
        if version not in _opened:
            raise Obstacle(f"it has the file {name} open, which is on the worker's machine")
        return _opened[version]
    path = _present_path(descriptor, name, version)
    content = _content(path, version)
    if not shares_files and Path(path).is_relative_to(Path.cwd()):
        path = os.path.relpath(path)
    return Source(path, version.portable.size_bytes, content)


def _present_path(descriptor: int, name: object, version: FileVersion) -> str:
    if isinstance(name, (str, bytes, os.PathLike)):
        # The name is preferred because it keeps links, such as one from the project to a data disk.
        named = os.path.abspath(os.fsdecode(name))  # noqa: PTH100 - without resolving links
        if _leads_to(named, version):
            return named
    path = path_of(descriptor)  # the file was renamed, or the working directory has changed
    if _leads_to(path, version):
        return path
    former = shown([path.removesuffix(" (deleted)")])
    raise Obstacle(f"it has the file {former} open, which has since been replaced or deleted")


def _leads_to(path: str, version: FileVersion) -> bool:
    try:
        return version_of(path) == version
    except OSError:
        return False


@functools.lru_cache(maxsize=4096)
def _content(path: str, version: FileVersion) -> bytes | int:
    stamp = stamp_of(path, hashed_bytes=_HASHED_BYTES)
    if stamp is None or stamp.digest is None:
        return version.portable.modified_ns
    return stamp.digest


def located(source: Source) -> str:
    """Return the path under which this process opens a file, after checking that it is the same file."""
    path = os.path.abspath(source.path)  # noqa: PTH100 - without resolving links
    version = version_of(path)
    is_same = version.portable.size_bytes == source.size_bytes
    if is_same and isinstance(source.content, bytes):  # a copy on another machine has another time
        is_same = _content(path, version) == source.content
    if not is_same:
        raise pickle.UnpicklingError(f"it had the file {shown([path])} open, which has changed since")
    _opened[version] = source
    return path
