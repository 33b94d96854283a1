"""`Writers`: find the file objects that are open for writing, observe their writes and flush them.

Python has no audit event for a write. But buffers call the methods of their `io.FileIO` by name, so an
attribute of that object sees everything that reaches the file.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.cells.resume.files import text_files

_HOOKS: Final = ("write", "fileno", "close")
_BUFFERS: Final = (io.BufferedWriter, io.BufferedRandom)
_LAST_STANDARD_STREAM: Final = 2
_GENERATIONS: Final = 3


@dataclass(slots=True)
class Writers:
    """The open files of the process.

    Parameters
    ----------
    before_write : callable
        Receives a file and the data that is about to be written to it.
    before_escape : callable
        Receives a file whose descriptor is asked for. Writes through the descriptor are not observed.
    after_write : callable
        Receives a file that has been written, or is about to be closed.
    """

    before_write: Callable[[io.FileIO, Any], None]
    before_escape: Callable[[io.FileIO], None]
    after_write: Callable[[io.FileIO], None]
    _files: weakref.WeakSet[io.FileIO] = field(default_factory=weakref.WeakSet)
    _searched: weakref.WeakSet[io.FileIO] = field(default_factory=weakref.WeakSet)
    _wrappers: weakref.WeakSet[Any] = field(default_factory=weakref.WeakSet)
    _has_searched: bool = False

    def adopt_opening(self) -> None:
        """Observe the file whose audit event is running.

        The event does not include the object. It is the young one that has no name yet. Patching `open`
        instead would miss each module that has imported the function.
        """
        for generation in range(_GENERATIONS):
            files = [obj for obj in gc.get_objects(generation) if type(obj) is io.FileIO]
            opening = [file for file in files if not hasattr(file, "name") and file not in self._files]
            for file in opening:
                self._adopt(file)
            if opening:
                return

    def adopt_open(self, streams: Iterable[object]) -> None:
        """Observe those of some streams that write to files."""
        for raw in filter(None, map(_raw_of, streams)):
            self._adopt(raw)

    def search(self) -> None:
        """Observe all files that are open for writing, and find their buffers. This reads the whole heap."""
        self._has_searched = True
        kinds = {io.FileIO, io.TextIOWrapper, *_BUFFERS}
        for obj in [obj for obj in gc.get_objects() if type(obj) in kinds]:
            raw = _raw_of(obj)
            if raw is None:
                continue
            if obj is raw:
                self._adopt(raw)
                self._searched.add(raw)
            else:
                self._wrappers.add(obj)

    def flush(self) -> None:
        """Write all buffered data to the files."""
        unsearched = [file for file in list(self._files) if file not in self._searched]
        if not self._has_searched or any(_raw_of(file) for file in unsearched):
            self.search()
        for wrapper in list(self._wrappers):
            if _raw_of(wrapper) is not None:
                with contextlib.suppress(OSError):  # the cell gets the error when it flushes or closes
                    _flush(wrapper)

    def release(self) -> None:
        """Stop observing."""
        for file in list(self._files):
            for name in _HOOKS:
                vars(file).pop(name, None)
        self._files.clear()

    def _adopt(self, file: io.FileIO) -> None:
        def write(data: Any, /) -> int | None:
            self.before_write(file, data)
            n_bytes = io.FileIO.write(file, data)
            self.after_write(file)
            return n_bytes

        def close() -> None:
            self.after_write(file)
            io.FileIO.close(file)

        def fileno() -> int:
            self.before_escape(file)
            return descriptor_of(file)

        self._files.add(file)
        vars(file).update(write=write, fileno=fileno, close=close)


def descriptor_of(file: io.FileIO) -> int:
    """Return the descriptor of a file, without counting that as a use by the cell."""
    return io.FileIO.fileno(file)


def _raw_of(obj: Any) -> io.FileIO | None:
    """Return the file below an object, if that is a regular file which is open for writing."""
    with contextlib.suppress(OSError, ValueError):  # it is closed or detached
        if type(obj) is io.TextIOWrapper:
            obj = obj.buffer
        if type(obj) in _BUFFERS:
            obj = obj.raw
        if type(obj) is io.FileIO and obj.writable():
            descriptor = descriptor_of(obj)
            if descriptor > _LAST_STANDARD_STREAM and os.path.isfile(descriptor):  # noqa: PTH113 - no path
                return obj
    return None


def _flush(wrapper: Any) -> None:
    if type(wrapper) is io.TextIOWrapper:
        text_files.position_of(wrapper)  # within a `for` loop, a plain flush would make `tell` wrong
    wrapper.flush()
