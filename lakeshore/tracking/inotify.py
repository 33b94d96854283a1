"""Linux's inotify, which reports each change of the files in a directory, whichever process makes it.

https://man7.org/linux/man-pages/man7/inotify.7.html. The libraries for it either hide the events about
opened files, or start a program in order to find libc, which a job would observe as its own.
"""

from __future__ import annotations

import ctypes
import functools
import os
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

from lakeshore.base import posix

MODIFY: Final = 0x2
CLOSE_WRITE: Final = 0x8
MOVED_FROM: Final = 0x40
MOVED_TO: Final = 0x80
CREATE: Final = 0x100
DELETE: Final = 0x200
OVERFLOW: Final = 0x4000

_ATTRIB: Final = 0x4
CHANGES: Final = MODIFY | _ATTRIB | CLOSE_WRITE | MOVED_FROM | MOVED_TO | CREATE | DELETE
_HEADER: Final = struct.Struct("iIII")  # the watch, the mask, a cookie and the length of the name
_BUFFER_BYTES: Final = 1 << 16


class Event(NamedTuple):
    """What happened to an entry of a watched directory. The path of an `OVERFLOW` is empty."""

    mask: int
    path: str


class Inotify:
    """An inotify instance, with the directories that it watches."""

    def __init__(self, libc: ctypes.CDLL, descriptor: int) -> None:
        self.descriptor = descriptor
        self._libc = libc
        self._folders: dict[int, str] = {}

    def watch(self, folder: str, mask: int) -> bool:
        """Watch the entries of a directory. Return False if that fails, as it does at the user's limit."""
        number = self._libc.inotify_add_watch(self.descriptor, os.fsencode(folder), mask)
        if number < 0:
            return False
        self._folders[number] = folder  # a directory that was moved keeps its number
        return True

    def events(self) -> Iterator[Event]:
        """Yield the events that have arrived, without waiting."""
        while True:
            try:
                data = os.read(self.descriptor, _BUFFER_BYTES)
            except BlockingIOError:
                return
            offset = 0
            while offset < len(data):
                number, mask, _, length = _HEADER.unpack_from(data, offset)
                offset += _HEADER.size + length
                name = data[offset - length : offset].rstrip(b"\0")
                if mask & OVERFLOW:
                    yield Event(mask, "")
                elif name and number in self._folders:
                    yield Event(mask, f"{self._folders[number]}/{os.fsdecode(name)}")
            if len(data) < _BUFFER_BYTES // 2:  # otherwise a busy program could keep this loop going
                return

    def clear(self) -> None:
        """Remove all watches, since the user's editors need them too."""
        for number in self._folders:
            self._libc.inotify_rm_watch(self.descriptor, number)
        self._folders.clear()
        for _ in self.events():  # the next user of this instance must not get them
            pass


@functools.cache
def of_process() -> Inotify | None:
    """Return the instance of this process, or None if there is none. Closing one takes milliseconds."""
    if sys.platform != "linux":
        return None
    libc = ctypes.CDLL(None)
    descriptor = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if descriptor < 0:
        return None
    posix.after_fork(of_process.cache_clear)
    return Inotify(libc, descriptor)
