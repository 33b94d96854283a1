"""Find the position and the newline mode of a text file, which `io.TextIOWrapper` does not always tell.

See https://github.com/python/cpython/blob/main/Modules/_io/textio.c
"""

from __future__ import annotations

import codecs
import contextlib
import gc
import io
from collections.abc import Iterator
from typing import Any, Final

from lakeshore.base.patching import replaced
from lakeshore.cells.resume.obstacles import Obstacle

_NEWLINES: Final = ("", "\n", "\r", "\r\n")
_WINDOW_BYTES: Final = 32 * 1024
"""More than the 8 KiB that a text file reads ahead."""
_MOST_BYTES: Final = 4 * 1024 * 1024
_STATELESS: Final = ("utf-8", "ascii", "iso8859", "cp125")
"""The prefixes of the encodings that can be decoded from the start of any line."""


class _EndOfWindow(Exception):
    """The text file wants more than it had read before."""


def position_of(file: io.TextIOWrapper) -> int:
    """Return the result of `tell`, even within ``for line in file``, where that method is disabled.

    The file has then read ahead by an unknown number of characters. They are counted by consuming them. The
    file then reads up to the same character again, this time with `tell` enabled.
    """
    with contextlib.suppress(OSError):
        return file.tell()
    buffer: Any = file.buffer
    end = buffer.tell()
    start = _start_of_window(file, end)
    with _ending_at(file, end):
        n_ahead = _count_characters(file)
        file.seek(start)
        n_all = _count_characters(file)
    if n_all < n_ahead:  # a large `read` has left more than a window
        start = 0
        with _ending_at(file, end):
            file.seek(start)
            n_all = _count_characters(file)
    file.seek(start)
    file.read(n_all - n_ahead)
    return file.tell()


def _start_of_window(file: io.TextIOWrapper, end: int) -> int:
    """Return a position well before `end` from which the file can be decoded, without changing the file."""
    buffer: Any = file.buffer
    start = 0
    try:
        if codecs.lookup(file.encoding).name.startswith(_STATELESS):
            start = _start_of_line(buffer, end - _WINDOW_BYTES)
        if end - start <= _MOST_BYTES:
            buffer.seek(start)
            decoder = codecs.getincrementaldecoder(file.encoding)(file.errors or "strict")
            with contextlib.suppress(UnicodeError):
                decoder.decode(buffer.read(end - start))
                return start
    finally:
        buffer.seek(end)
    raise Obstacle(
        f"the position in the file {file.name!r} cannot be saved during a `for` loop over it. Read its lines "
        "into a list first"
    )


def _start_of_line(buffer: Any, latest: int) -> int:
    """Return the start of the line that contains a position."""
    while latest > 0:
        start = max(0, latest - _WINDOW_BYTES)
        buffer.seek(start)
        found: int = buffer.read(latest - start).rfind(b"\n")
        if found >= 0:
            return start + found + 1
        latest = start
    return 0


@contextlib.contextmanager
def _ending_at(file: io.TextIOWrapper, end: int) -> Iterator[None]:
    """Stop the file at `end` with an exception. At a normal end, it would reject half a character."""
    buffer: Any = file.buffer

    def read1(n_bytes: int) -> Any:
        left_bytes = end - buffer.tell()
        if left_bytes <= 0:
            raise _EndOfWindow
        return buffer.read(min(n_bytes, left_bytes))

    with replaced(buffer, read1=read1):
        yield


def _count_characters(file: io.TextIOWrapper) -> int:
    count = 0
    with contextlib.suppress(_EndOfWindow):
        while file.read(1):  # a longer read would drop its characters at the exception
            count += 1
    return count


def newline_of(file: io.TextIOWrapper) -> str | None:
    """Return the ``newline`` argument of a file. Only the garbage collector can see that string."""
    parts = gc.get_referents(file)
    candidates = [part for part in parts if type(part) is str and part in _NEWLINES]
    decoders = [part for part in parts if type(part) is io.IncrementalNewlineDecoder]
    if not decoders:
        return candidates[0] if candidates else None
    # Only None and "" have such a decoder. An empty string may also be the text that was read last.
    if "" in candidates and not _translates(decoders[0], file.encoding):
        return ""
    return None


def _translates(decoder: io.IncrementalNewlineDecoder, encoding: str) -> bool:
    state = decoder.getstate()
    try:
        decoder.reset()
        return "\r" not in decoder.decode("\r\n".encode(encoding))
    finally:
        decoder.setstate(state)
