"""Open HDF5 files again, without letting a worker's idle process get in the notebook's way.

HDF5 locks a file while it is open, and all handles of one file in a process share a cache:
https://support.hdfgroup.org/documentation/hdf5/latest/_file_lock.html
"""

from __future__ import annotations

import importlib
import io
import weakref
from typing import Any, NamedTuple

from lakeshore.base import posix
from lakeshore.base.file_version import FileVersion
from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.opened.sources import Source, is_in_job, located, version_of
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle


class _Kept(NamedTuple):
    """An object that may outlive its job, with the descriptor and the version of its file."""

    reference: weakref.ref[Any]
    descriptor: int
    version: FileVersion


_kept: dict[int, _Kept] = {}


def _reduce(obj: Any, pickler: Pickler) -> Reduction | None:
    kind = type(obj).__name__
    if not obj.id.valid:
        return closed, (kind,)
    descriptor = _descriptor_of(obj)
    if descriptor is None:
        raise Obstacle("it has an HDF5 file open, and only one that was opened with mode 'r' can be sent")
    source = opened.source_for(pickler, descriptor, obj.file.filename)
    return reopen, (source, None if kind == "File" else obj.name)


def _descriptor_of(obj: Any) -> int | None:
    """Return the descriptor behind a file, group or dataset, or None if it is not an ordinary reader."""
    file = obj.file
    if file.mode != "r" or file.driver != "sec2" or file.swmr_mode or obj.name is None:
        return None
    descriptor: int = file.id.get_vfd_handle()
    if is_in_job():
        import fcntl  # Windows has none, and uses another driver

        # The notebook has its own handle and lock. Once it closes that, it must be able to write the file.
        posix.try_flock(descriptor, fcntl.LOCK_UN)
        _kept[id(obj)] = _Kept(weakref.ref(obj), descriptor, version_of(descriptor))
    return descriptor


def _close_outdated() -> None:
    """Close the files of earlier jobs that have been rewritten, since new handles would use their caches."""
    for key, kept in list(_kept.items()):
        obj = kept.reference()
        if obj is None or not obj.id.valid:
            del _kept[key]
        elif version_of(kept.descriptor) != kept.version:
            obj.file.close()


def reopen(source: Source, name: str | None) -> Any:
    """Open a file, or its group or dataset of this name."""
    file = importlib.import_module("h5py").File(located(source), "r")
    return file if name is None else file[name]


def closed(kind: str) -> Any:
    """Make a closed `File`, `Group` or `Dataset`, such as a ``with`` block leaves behind."""
    with importlib.import_module("h5py").File(io.BytesIO(), "w") as file:
        made = {"File": file, "Group": file["/"], "Dataset": file.create_dataset("closed", (0,), "u1")}
    return made[kind]


opened.add_reader("h5py:Dataset", _reduce)
opened.add_reader("h5py:File", _reduce)
opened.add_reader("h5py:Group", _reduce)
opened.CLOSERS.add("h5py", _close_outdated)
