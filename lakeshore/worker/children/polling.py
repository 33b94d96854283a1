"""Read pipes without waiting, also on Windows, where Python 3.11 can only look into them."""

from __future__ import annotations

import os
import select
import socket
import sys
import time
from typing import Any, Final

if sys.platform == "win32":
    import _winapi
    import msvcrt

    POLLIN: Final = 1
    _STEP: Final = 0.01

    def _peek(descriptor: int) -> int | None:
        """Return the number of bytes in a pipe, or None if it is empty and its other end is closed."""
        try:
            return _winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0]
        except BrokenPipeError:
            return None

    def n_unread(descriptor: int) -> int:
        """Return the number of bytes in a pipe."""
        return _peek(descriptor) or 0

    def unblock(descriptor: int) -> None:
        """Do nothing, because `read` looks first."""

    def read(descriptor: int, limit: int) -> bytes:
        """Read like `os.read`, but raise `BlockingIOError` instead of waiting."""
        if _peek(descriptor) == 0:
            raise BlockingIOError
        return os.read(descriptor, limit)

    class _Poll:
        """Like `select.poll`. It reports a socket itself, since its number could also be that of a pipe."""

        def __init__(self) -> None:
            self._masks: dict[Any, int] = {}
            self.register = self.modify = self._masks.__setitem__
            self.unregister = self._masks.__delitem__

        def poll(self, milliseconds: float = float("inf")) -> list[tuple[Any, int]]:
            until = time.monotonic() + milliseconds / 1000
            sockets = [each for each in self._masks if isinstance(each, socket.socket)]
            pipes = [each for each, mask in self._masks.items() if mask and each not in sockets]
            while True:
                ready = [each for each in pipes if _peek(each) != 0]
                wait = 0 if ready else min(_STEP, max(0, until - time.monotonic()))
                ready += select.select(sockets, [], [], wait)[0] if sockets else []
                if ready or not wait:
                    return [(each, POLLIN) for each in ready]

    poll = _Poll

else:
    import fcntl
    import termios

    POLLIN: Final = select.POLLIN
    poll, read = select.poll, os.read

    def n_unread(descriptor: int) -> int:
        """Return the number of bytes in a pipe."""
        return int.from_bytes(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)), sys.byteorder)

    def unblock(descriptor: int) -> None:
        """Make `read` raise `BlockingIOError` instead of waiting."""
        os.set_blocking(descriptor, False)
