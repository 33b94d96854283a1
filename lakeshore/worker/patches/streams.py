"""Patch `sys.stdout` and `sys.stderr`, and the logging handlers that hold them, to write to a job's log."""

from __future__ import annotations

import codecs
import contextlib
import functools
import io
import logging
import sys
from collections.abc import Iterable, Iterator
from typing import Any, Self, TextIO

from lakeshore.base.patching import Patches
from lakeshore.worker import output


def patch(patches: Patches) -> None:
    """Replace `sys.stdout` and `sys.stderr`."""
    for name in ("stdout", "stderr"):
        patches.add(lambda: sys, name, functools.partial(OutputStream.replace, name))


class OutputStream(io.TextIOBase):
    """Replaces stdout or stderr. A job's text goes to its sink, and all other text to the original.

    Attributes
    ----------
    original : file object
        The stream that it replaces.
    """

    def __init__(self, name: str, original: TextIO) -> None:
        super().__init__()
        self._name = name
        self.original = original

    @classmethod
    def replace(cls, name: str, original: TextIO | None) -> Self:
        """Create the replacement of a stream, and give it to the logging handlers that hold the stream."""
        if original is None:  # as under pythonw
            return cls(name, io.StringIO())
        stream = cls(name, original)
        for handler in _log_handlers():
            with _ignoring_custom_handlers():
                if handler.stream is original:
                    handler.stream = stream
        return stream

    def write(self, text: str, /) -> int:
        """Write to the log of the calling job, or to the original."""
        to = output.sink()
        if to is None:
            return self.original.write(text)
        if not isinstance(text, str):
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        to.write(self._name, text)
        return len(text)

    def writelines(self, lines: Iterable[str], /) -> None:  # type: ignore[override]
        """Write each line."""
        for line in lines:
            self.write(line)

    def flush(self) -> None:
        """Flush the original. In a job, do nothing, because the log is flushed automatically."""
        if output.sink() is None and hasattr(self.original, "flush"):
            self.original.flush()

    def close(self) -> None:
        """Close the original. In a job, do nothing, because other code still uses the stream."""
        if output.sink() is None:
            self.original.close()

    @property
    def closed(self) -> bool:
        """Whether the original is closed. Always False in a job."""
        return output.sink() is None and bool(self.original.closed)

    def __del__(self) -> None:
        """Leave the original open."""

    def isatty(self) -> bool:
        """Return whether the original is a terminal. Always False in a job."""
        if output.sink() is not None or not hasattr(self.original, "isatty"):
            return False
        return self.original.isatty()

    def fileno(self) -> int:
        """Return the original's descriptor."""
        return self.original.fileno()

    def writable(self) -> bool:
        """Return True."""
        return True

    @property
    def encoding(self) -> str:  # type: ignore[override]
        """The original's encoding."""
        return getattr(self.original, "encoding", None) or "utf-8"

    @property
    def errors(self) -> str | None:  # type: ignore[override]
        """The original's error handler."""
        return getattr(self.original, "errors", None)

    @property
    def buffer(self) -> Any:
        """The original's binary buffer or, in a job, one that writes to the job's log."""
        to = output.sink()
        if to is None:
            return self.original.buffer
        return _Binary(to, self._name)

    def __getattr__(self, name: str) -> Any:
        if name == "original":  # `copy` and `pickle` look up attributes before the instance has any
            raise AttributeError(name)
        return getattr(self.original, name)


def _log_handlers() -> Iterator[logging.StreamHandler[Any]]:
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        for handler in getattr(logger, "handlers", ()):  # a placeholder for a parent logger has none
            if issubclass(type(handler), logging.StreamHandler):
                yield handler


def _ignoring_custom_handlers() -> contextlib.suppress:
    """Skip a handler whose `stream` cannot be read or set.

    That of dill, like `logging.lastResort`, has a read-only property that returns the current `sys.stderr`.
    Such a handler writes to the job's log without our help.
    """
    return contextlib.suppress(Exception)


def restore_log_handlers() -> None:
    """Give the original streams back to the logging handlers."""
    for handler in _log_handlers():
        with _ignoring_custom_handlers():
            stream = handler.stream
            while type(stream) is OutputStream:
                stream = stream.original
                handler.stream = stream


class _Binary(io.RawIOBase):
    """The binary buffer of a job's stdout or stderr."""

    def __init__(self, sink: output.Sink, name: str) -> None:
        super().__init__()
        self._sink = sink
        self._name = name
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        raw = bytes(data)
        text = self._decoder.decode(raw)
        if text:
            self._sink.write(self._name, text)
        return len(raw)
