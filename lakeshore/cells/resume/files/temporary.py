"""Rebuild the named temporary files and directories of `tempfile`.

A job that is killed or leaves its worker runs no finalizers, so the next attempt finds their data, and takes
over the duty to delete it. See https://github.com/python/cpython/blob/main/Lib/tempfile.py
"""

from __future__ import annotations

import tempfile
import weakref
from pathlib import Path
from typing import Any

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.functions.finalizers import disarm

_saved: weakref.WeakSet[Any] = weakref.WeakSet()


def reduce(obj: Any) -> Rebuild | None:
    """Return how to rebuild a temporary file or directory that is in use, or None for any other object."""
    if type(obj) is tempfile.TemporaryDirectory:
        _saved.add(obj)
        return _reduce_folder(obj)
    if type(obj) is tempfile._TemporaryFileWrapper:
        _saved.add(obj)
        return Rebuild(_file, (obj.file, obj.name, dict(vars(obj._closer))))
    return None


def disown() -> None:
    """Keep the objects that were saved or loaded from deleting their data, which a copy still needs."""
    disarm(_saved)


def _reduce_folder(folder: Any) -> Rebuild | None:
    pending = folder._finalizer.peek()
    if pending is None:
        return None
    _, _, arguments, options = pending
    attributes = {name: value for name, value in vars(folder).items() if name != "_finalizer"}
    return Rebuild(_folder, (attributes, arguments, options))


def _folder(attributes: dict[str, Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    if not Path(attributes["name"]).is_dir():
        raise CannotResume(f"its temporary directory {attributes['name']} no longer exists")
    folder: Any = object.__new__(tempfile.TemporaryDirectory)
    vars(folder).update(attributes)
    folder._finalizer = weakref.finalize(folder, folder._cleanup, *arguments, **options)
    _saved.add(folder)
    return folder


def _file(inner: Any, name: str, of_closer: dict[str, Any]) -> Any:
    file: Any = tempfile._TemporaryFileWrapper(inner, name, of_closer["delete"])
    vars(file._closer).update(of_closer)  # whether it has been closed, and when to delete it
    _saved.add(file)
    return file
