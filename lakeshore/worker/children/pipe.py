"""Exchange messages with a worker's child process. A message is a length and a packed list."""

from __future__ import annotations

import contextlib
import mmap
import re
import socket
import struct
from typing import Any, Final

from lakeshore import wire
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.values import decode

CLEAR: Final = "\U0010fffd"
"""The character that a child prints to clear its job's log."""
CLEAR_LATER: Final = "\U0010fffc"
"""Like `CLEAR`, but the log is cleared when more output arrives."""
CLEARS: Final = re.compile(f"([{CLEAR}{CLEAR_LATER}])")

DRAINS: Final = 255
"""The byte written to the child's stdin when the worker starts draining. Job numbers are always smaller."""
BEGIN: Final = b"b"
"""The grant that lets the child start the next job that it was sent."""
SKIP: Final = b"s"
"""The grant that makes the child discard its next job, because the worker has taken the job back."""

_HEAD: Final = struct.Struct(">Q")
_READ: Final = 1024 * 1024
_CHUNK: Final = 256 * 1024
"""The most that one read takes. A larger message gets a buffer of its own."""
_DONT_WAIT: Final[int] = getattr(socket, "MSG_DONTWAIT", 0)
"""Windows needs no such flag, because the socket of a child that has exited is always shut down."""
_PLAIN: Final = frozenset((str, bytes, int, type(None)))
"""Types that msgpack represents exactly, so that a message of only these can skip `wire.pack`'s checks."""


def send(sock: socket.socket, *messages: list[Any]) -> None:
    """Send complete messages.

    Raises
    ------
    OSError
        If the other end of the socket is closed.
    """
    parts: list[bytes] = []
    for message in messages:
        body = _packed(message)
        parts += (_HEAD.pack(sum(map(len, body))), *body)
    if sum(map(len, parts)) < _READ:
        parts = [b"".join(parts)]
    for part in parts:
        sock.sendall(part)


def _packed(message: list[Any]) -> list[bytes]:
    """Pack a message like `wire.pack`, but in parts, to avoid copying large bytes such as an envelope."""
    if not any(type(item) is bytes and len(item) >= _READ for item in message):
        if _PLAIN.issuperset(map(type, message)):  # true for both messages of a short job
            with contextlib.suppress(OverflowError, ValueError):  # a huge int, or a string with surrogates
                return [plain_packb(message)]
        return [wire.pack(message)]
    parts = [bytes((0x90 + len(message),))]  # a list of fewer than 16 items
    for item in message:
        is_large = type(item) is bytes and len(item) >= _READ
        parts += (struct.pack(">BI", 0xC6, len(item)), item) if is_large else (wire.pack(item),)
    return parts


class Inbox:
    """Reads messages from a socket. A large message is read directly into its own buffer.

    Parameters
    ----------
    views : bool
        Whether to return large bytes as views of that buffer instead of copies.
    """

    __slots__ = ("_buffer", "_chunk", "_filled", "_large", "_messages", "_socket", "_views")

    def __init__(self, sock: socket.socket, *, views: bool = False) -> None:
        self._socket, self._views = sock, views
        self._buffer = bytearray()
        # `recv` would map and unmap this much for each message. Only the used pages cost anything.
        self._chunk = memoryview(mmap.mmap(-1, _CHUNK, access=mmap.ACCESS_COPY))
        self._large: memoryview | None = None
        self._filled = 0
        self._messages: list[list[Any]] = []

    def receive(self) -> bool:
        """Read the available data, blocking until there is some. Return False if the other end is closed."""
        try:
            return self._read(0)
        except ConnectionError:
            return False

    def receive_rest(self) -> None:
        """Read the remaining data without blocking, after the other process has exited."""
        with contextlib.suppress(OSError):  # no more data
            while self._read(_DONT_WAIT):
                pass

    def _read(self, flags: int) -> bool:
        if self._large is not None:
            read = self._socket.recv_into(self._large[self._filled :], 0, flags)
            self._filled += read
            if self._filled == len(self._large):
                self._messages.append(decode(self._large, wire.MAX_DEPTH, views=self._views))
                self._large = None
            return read > 0
        read = self._socket.recv_into(self._chunk, 0, flags)
        self._buffer += self._chunk[:read]
        self._split()
        return read > 0

    def _split(self) -> None:
        start, buffer = 0, self._buffer
        while len(buffer) - start >= _HEAD.size:
            (size,) = _HEAD.unpack_from(buffer, start)
            begin, end = start + _HEAD.size, start + _HEAD.size + size
            if len(buffer) >= end:
                self._messages.append(wire.unpack(bytes(buffer[begin:end])))
                start = end
                continue
            if size >= _CHUNK:
                whole = bytearray(size)
                self._filled = len(buffer) - begin
                whole[: self._filled] = buffer[begin:]
                self._large = memoryview(whole)
                start = len(buffer)
            break
        if start:
            del buffer[:start]

    def take(self) -> list[list[Any]]:
        """Remove and return the complete messages."""
        messages, self._messages = self._messages, []
        return messages
