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
from types import MethodType
from typing import Any, Final

from lakeshore.cells.resume.files import text_files
from lakeshore.cells.resume.files.undo_log import LoggedFile

_HOOKS: Final = ("write", "fileno", "seek", "close")
_BUFFERS: Final = (io.BufferedWriter, io.BufferedRandom)
_LAST_STANDARD_STREAM: Final = 2
_GENERATIONS: Final = 3
_MOST_YOUNG: Final = 20
_MOST_COLLECTIONS: Final = 50
_KNOWN: Final = frozenset({"name", "seek"})
"""The attributes of a file that is already open, or already observed."""


@dataclass(slots=True)
class Writers:
    """The open files of the process.

    Parameters
    ----------
    before_write : callable
        Receives a file and the data that is about to be written to it. If it returns a record, that
        counts this write and the following ones, until the file seeks or `counted` is cleared.
    before_escape : callable
        Receives a file whose descriptor is asked for. Writes through the descriptor are not observed.
    counted : dict
        These records, by the names of their open files.
    is_complete : bool
        Whether all open files are observed.
    """

    before_write: Callable[[io.FileIO, Any], LoggedFile | None]
    before_escape: Callable[[io.FileIO], None]
    counted: dict[object, LoggedFile | None] = field(default_factory=dict)
    is_complete: bool = False
    _files: weakref.WeakSet[io.FileIO] = field(default_factory=weakref.WeakSet)
    _searched: weakref.WeakSet[io.FileIO] = field(default_factory=weakref.WeakSet)
    _wrappers: weakref.WeakSet[Any] = field(default_factory=weakref.WeakSet)

    def adopt_opening(self) -> None:
        """Observe the file whose audit event is running."""
        for file in _opening():
            self._adopt(file)

    def count_opening(self) -> None:
        """Observe only the writes of that file. This is enough for one that is appended to once more."""
        self.is_complete = False
        for file in _opening():
            vars(file).update(write=MethodType(self._write, file), close=MethodType(_close, file))

    def adopt_open(self, streams: Iterable[object]) -> None:
        """Observe those of some streams that write to files."""
        for raw in filter(None, map(_raw_of, streams)):
            self._adopt(raw)

    def search(self) -> None:
        """Observe all files that are open for writing, and find their buffers. This reads the whole heap."""
        self.is_complete = True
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
        if not self.is_complete or any(_raw_of(file) for file in unsearched):
            self.search()
        for wrapper in list(self._wrappers):
            if _raw_of(wrapper) is not None:
                with contextlib.suppress(OSError):  # the cell gets the error when it flushes or closes
                    _flush(wrapper)

    def release(self) -> None:
        """Stop observing."""
        for file in list(self._files):
            _unhook(file)
        self._files.clear()

    def _write(self, file: io.FileIO, data: Any, /) -> int | None:
        record = self.counted.get(file.name)
        if record is None:
            record = self.counted[file.name] = self.before_write(file, data)
        if record is not None:
            record.count((data if type(data) is memoryview else memoryview(data)).nbytes)
        return io.FileIO.write(file, data)

    def _adopt(self, file: io.FileIO) -> None:
        before_seek: LoggedFile | None = None  # NumPy ends a file with a seek

        def seek(position: int, whence: int = os.SEEK_SET, /) -> int:
            nonlocal before_seek
            if position or whence != os.SEEK_CUR:
                before_seek = self.counted.pop(file.name, None) or before_seek
            return io.FileIO.seek(file, position, whence)

        def close() -> None:
            # This takes no lock, because the garbage collector may close a file at any time.
            with contextlib.suppress(OSError, ValueError, AttributeError):  # it is not open
                if record := self.counted.get(file.name) or before_seek:
                    record.stamp.value = os.fstat(descriptor_of(file)).st_mtime_ns
            _close(file)

        def fileno() -> int:
            self.before_escape(file)
            return descriptor_of(file)

        self._files.add(file)
        vars(file).update(write=MethodType(self._write, file), fileno=fileno, seek=seek, close=close)


def _opening() -> list[io.FileIO]:
    """Return the file whose audit event is running, and any that other threads are opening.

    The event does not include the object. It is a young one that has no name yet. Patching `open` instead
    would miss each module that has imported the function.
    """
    kind = io.FileIO
    for generation in range(_GENERATIONS):
        young = gc.get_objects(generation)
        found = [obj for obj in young if type(obj) is kind and _KNOWN.isdisjoint(vars(obj))]
        if found:
            break
    # Few young objects make the next search fast. Python's own, deeper collections must still happen.
    if len(young) > _MOST_YOUNG and gc.get_count()[1] < _MOST_COLLECTIONS and gc.isenabled():
        young.clear()
        gc.collect(0)
    return found


def _close(file: io.FileIO) -> None:
    """Close a file without leaving a cycle for the garbage collector."""
    _unhook(file)
    io.FileIO.close(file)


def _unhook(file: io.FileIO) -> None:
    attributes = vars(file)
    for name in _HOOKS:
        attributes.pop(name, None)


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
